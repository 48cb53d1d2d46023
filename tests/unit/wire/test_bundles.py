"""Tests of the bundle format, which indexes the files of an artifact or cache.

A bundle has blocks of file entries, and a root record that lists all its blocks.
"""

import random
import tracemalloc

import pytest

from pistage.errors import PistageError
from pistage.wire import bundles
from pistage.wire.bundles import BundleEntry, BundleRoot, FileKind
from pistage.wire.packing import pack_value

ENTRIES = [
    BundleEntry(path="dist", kind=FileKind.DIRECTORY, mode=0o755),
    BundleEntry(path="dist/приложение 😀", size=5, mode=0o755, mtime_ns=1_700_000_000_123_456_789),
    BundleEntry(path="dist/latest", kind=FileKind.LINK, mode=0o777, target="приложение 😀"),
    BundleEntry(path="no\udcfftext\nat all", size=0),
]


def test_entries_round_trip() -> None:
    assert bundles.unpack_entries(bundles.pack_entries(ENTRIES)) == ENTRIES


@pytest.mark.parametrize(("time", "kept"), [(10**20, 2**63 - 1), (-(10**20), -(2**63))])
def test_out_of_range_mtime_is_clamped(time: int, kept: int) -> None:
    [entry] = bundles.unpack_entries(bundles.pack_entries([BundleEntry(path="a", mtime_ns=time)]))
    assert entry.mtime_ns == kept


def test_many_entries_are_in_blocks_of_bounded_size() -> None:
    many = [BundleEntry(path=f"{number:07}/{'x' * 900}") for number in range(12_000)]
    packed = list(bundles.pack_entries(many))
    assert len(packed) > 2 and max(map(len, packed)) <= bundles.BLOCK_BYTES_MAX
    assert bundles.unpack_entries(packed) == many


def test_root_record_lists_every_block_and_round_trips() -> None:
    contents = (bundles.block_of(b"one"), bundles.block_of(b"two"))
    root = BundleRoot(contents=contents, entries=(bundles.block_of(b"e"),), files=2, size=6)
    assert bundles.unpack_root(root.pack()) == root
    assert contents[0].name == "7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed"


@pytest.mark.parametrize("path", ["", "/etc/passwd", "../up", "a/../../b", "a//b", "./a", "a/", "a\0b", "..", "."])
def test_a_path_that_leaves_its_directory_is_refused(path: str) -> None:
    with pytest.raises(PistageError, match="not a valid index"):
        bundles.unpack_entries([pack_value([[path.encode(), 0, 0o644, 0, 0]])])


@pytest.mark.parametrize("above", [FileKind.LINK, FileKind.FILE])
def test_entry_below_a_link_or_a_file_is_rejected(above: FileKind) -> None:
    first = BundleEntry(path="a", kind=above, target="/etc" if above is FileKind.LINK else "")
    for order in ([first, BundleEntry(path="a/b/c")], [BundleEntry(path="a/b/c"), first]):
        with pytest.raises(PistageError, match="not a valid index"):
            bundles.unpack_entries(bundles.pack_entries(order))


def test_entries_are_rejected_exactly_if_one_is_below_a_file() -> None:
    chance = random.Random(1)
    for _ in range(1_000):
        paths = {"/".join(chance.choices(["a", "a.b", "a0", "a b"], k=chance.randint(1, 3))): None for _ in range(5)}
        entries = [BundleEntry(path=path, kind=chance.choice([FileKind.FILE, FileKind.DIRECTORY])) for path in paths]
        files = tuple(f"{one.path}/" for one in entries if one.kind is FileKind.FILE)
        if any(path.startswith(files) for path in paths):
            with pytest.raises(PistageError, match="not a valid index"):
                bundles.unpack_entries(bundles.pack_entries(entries))
        else:
            assert bundles.unpack_entries(bundles.pack_entries(entries)) == entries


def test_deep_path_takes_memory_in_proportion_to_its_length() -> None:
    packed = list(bundles.pack_entries([BundleEntry(path="d/" * 10_000 + "a")]))
    tracemalloc.start()
    try:
        bundles.unpack_entries(packed)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000  # its ancestors have 100 MB
    finally:
        tracemalloc.stop()


def with_outer_links(*links: BundleEntry) -> BundleRoot:
    return BundleRoot(contents=(), entries=(), files=0, size=0, outer_links=bundles.pack_outer_links(links))


def test_outer_links_round_trip_and_leave_other_roots_unchanged() -> None:
    link = BundleEntry(path="bin/python", kind=FileKind.LINK, target="/usr/bin/python3", is_outer=True)
    assert bundles.unpack_outer_links(bundles.unpack_root(with_outer_links(link).pack())) == [link]
    assert with_outer_links().pack() == pack_value([1, [], [], 0, 0])
    assert bundles.fit_in_root([link] * 1_000) and not bundles.fit_in_root([link] * 100_000)


@pytest.mark.parametrize("entry", [ENTRIES[1], BundleEntry(path="../a", kind=FileKind.LINK, target="b")])
def test_outer_link_must_be_a_link_at_a_path_in_the_artifact(entry: BundleEntry) -> None:
    with pytest.raises(PistageError, match="not a valid index"):
        bundles.unpack_outer_links(with_outer_links(entry))


def test_corrupt_index_is_read_or_cleanly_rejected() -> None:
    chance = random.Random(5)
    whole = [next(bundles.pack_entries(ENTRIES)), BundleRoot(contents=(), entries=(), files=0, size=0).pack()]
    whole.append(with_outer_links(ENTRIES[2]).pack())
    for _ in range(2_000):
        data = bytearray(chance.choice(whole))
        for _ in range(chance.randint(0, 3)):
            data[chance.randrange(len(data))] = chance.randrange(256)
        del data[chance.randint(len(data) // 2, len(data)) :]
        for read in (
            lambda data: bundles.unpack_outer_links(bundles.unpack_root(data)),
            lambda data: bundles.unpack_entries([data]),
        ):
            try:
                read(bytes(data))
            except PistageError as error:
                assert error.message == "this is not a valid index of stored files"


def test_top_directory_in_the_root_record_cannot_escape() -> None:
    root = BundleRoot(contents=(), entries=(), files=0, size=0, top="a/\udcff")
    assert bundles.unpack_root(root.pack()) == root
    with pytest.raises(PistageError):
        bundles.unpack_root(BundleRoot(contents=(), entries=(), files=0, size=0, top="../a").pack())

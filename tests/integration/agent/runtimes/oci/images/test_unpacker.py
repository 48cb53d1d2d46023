"""Tests of unpacking image layers into overlayfs directories. No layer entry may write outside its directory."""

import gzip
import os
import random
import stat
import struct
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.oci.images.unpacker import UnpackOrder, UnpackOutcome, unpack
from tests.support.oci_images import Entry, entry, tar_of

pytestmark = pytest.mark.root

OPAQUE = "trusted.overlay.opaque"
NET_RAW = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)

#: A directory is a dict, with the key "." if it is opaque. A file is bytes, a link is its target, a whiteout is None.
Tree = dict[str, Any]


def unpacked(directory: Path, tar: bytes, blob: bytes | None = None, **limits: int) -> UnpackOutcome:
    directory.mkdir(exist_ok=True)
    bounds = {"content_bytes_max": 10**7, "disk_bytes_max": 10**8, "entries_max": 1000} | limits
    blob = tar if blob is None else blob
    pieces = (blob[start : start + 777] for start in range(0, len(blob), 777))
    return unpack(UnpackOrder(str(directory), "", digest_of(tar), OPAQUE, **bounds), pieces)


def link(name: str, target: str | Path, kind: bytes = tarfile.SYMTYPE) -> Entry:
    return entry(name, kind=kind, linkname=str(target))


def tree_of(directory: Path) -> Tree:
    tree: Tree = {".": True} if OPAQUE in os.listxattr(directory) else {}
    for path in directory.iterdir():
        match stat.S_IFMT(path.lstat().st_mode):
            case stat.S_IFDIR:
                tree[path.name] = tree_of(path)
            case stat.S_IFLNK:
                tree[path.name] = str(path.readlink())
            case stat.S_IFREG:
                tree[path.name] = path.read_bytes()
            case kind:
                assert (kind, path.lstat().st_rdev) == (stat.S_IFCHR, 0)
                tree[path.name] = None
    return tree


def test_files_keep_owners_modes_times_links_and_capabilities(tmp_path: Path) -> None:
    attributes = {"security.capability": NET_RAW.decode("utf-8", "surrogateescape"), "security.selinux": "x"}
    attributes |= {OPAQUE: "y", "trusted.overlay.redirect": "/etc", "user.overlay.opaque": "y"}
    headers = {f"SCHILY.xattr.{name}": value for name, value in attributes.items()}
    of_ping = {"mode": 0o4755, "uid": 7, "gid": 8, "mtime": 2000, "pax_headers": headers}
    tar = tar_of(
        entry("./", mode=0o777),
        entry("bin/", mode=0o2500, gid=5, mtime=1000),
        entry("etc/", pax_headers={key: value for key, value in headers.items() if "overlay" in key}),
        entry("/bin/ping", b"ping", **of_ping),
        entry("bin/pong", kind=tarfile.LNKTYPE, linkname="bin/ping", **of_ping),
        entry("pipe", kind=tarfile.FIFOTYPE, uid=9),
        entry("caf\udce9" * 40, kind=tarfile.SYMTYPE, linkname="/nowhere", uid=3),
    )
    top = tmp_path / "layer"
    assert not unpacked(top, tar).refusal
    ping, directory = (top / "bin/ping").stat(), (top / "bin").stat()
    assert (ping.st_mode & 0o7777, ping.st_uid, ping.st_gid, ping.st_mtime, ping.st_nlink) == (0o4755, 7, 8, 2000, 2)
    assert (directory.st_mode & 0o7777, directory.st_gid, directory.st_mtime) == (0o2500, 5, 1000)
    assert os.getxattr(top / "bin/ping", "security.capability") == NET_RAW
    assert not [name for path in ("etc", "bin/ping") for name in os.listxattr(top / path) if "overlay" in name]
    assert (top / "pipe").is_fifo() and (top / ("caf\udce9" * 40)).lstat().st_uid == 3


def test_the_header_of_a_hard_link_sets_the_owner_and_mode_of_its_file(tmp_path: Path) -> None:
    tar = tar_of(entry("a", b"kept", mode=0o600), entry("b", kind=tarfile.LNKTYPE, linkname="a", mode=0o755, uid=7))
    assert (unpacked(tmp_path, tar).refusal, tree_of(tmp_path)) == ("", {"a": b"kept", "b": b"kept"})
    assert ((tmp_path / "a").stat().st_mode & 0o777, (tmp_path / "a").stat().st_uid) == (0o755, 7)


def test_devices_are_skipped_except_overlay_whiteouts(tmp_path: Path) -> None:
    devices = entry("dev/a", kind=tarfile.BLKTYPE, devmajor=240), entry("dev/b", kind=tarfile.CHRTYPE, devmajor=240)
    tar = tar_of(*devices, entry("deleted", kind=tarfile.CHRTYPE))
    assert (unpacked(tmp_path, tar).refusal, tree_of(tmp_path)) == ("", {"dev": {}, "deleted": None})


def test_holes_of_a_sparse_file_count_towards_the_size_limit(tmp_path: Path) -> None:
    headers = {"GNU.sparse.map": "5000,4", "GNU.sparse.size": "5004"}
    tar = tar_of(entry("holes", b"last", pax_headers=headers), entry("next", b"x"))
    assert not unpacked(tmp_path / "a", tar).refusal
    assert tree_of(tmp_path / "a") == {"holes": bytes(5000) + b"last", "next": b"x"}
    assert "images_max" in unpacked(tmp_path / "b", tar, disk_bytes_max=5000).refusal


@pytest.mark.parametrize(
    ("entries", "reason"),
    [
        ([entry("../outside/new")], "leads outside"),
        ([entry("a/../../outside/new")], "leads outside"),
        ([entry(".wh...")], "leads outside"),
        ([link("up", "../outside"), entry("up/new")], "below a link"),
        ([link("up", "../outside"), entry("up/.wh.kept")], "below a link"),
        ([link("hard", "../outside/kept", tarfile.LNKTYPE)], "leads outside"),
        ([link("up", "../outside"), link("hard", "up/kept", tarfile.LNKTYPE)], "not a file of this layer"),
        ([link("up", "../outside/kept"), entry("up", b"new", mode=0o777)], ""),
        ([link("up", "../outside"), entry("up/", mode=0o777), entry("up/new")], ""),
        ([link("up", "../outside/kept"), link("hard", "up", tarfile.LNKTYPE)], ""),
        ([entry("x" * 300)], "too long"),
        ([entry("a/" * 300 + "b")], "directories deep"),
        ([entry("big", pax_headers={"comment": "x" * 2**21})], "has a header of"),
        ([entry("odd", kind=b"V")], "not a file, directory or link"),
        ([entry(f"{number}") for number in range(1001)], "more than 1,000 files"),
        ([entry(f"{number}/" + "a/" * 100 + "b") for number in range(10)], "more than 1,000 files"),
    ],
)
def test_hostile_entries_are_rejected_or_harmless(tmp_path: Path, entries: list[Entry], reason: str) -> None:
    (outside := tmp_path / "outside").mkdir()
    (outside / "kept").write_bytes(b"kept")
    before = [(path.stat().st_ctime_ns, path.stat().st_mode) for path in (outside, outside / "kept")]
    refusal = unpacked(tmp_path / "layer", tar_of(*entries)).refusal
    assert reason in refusal and bool(reason) == bool(refusal)
    assert tree_of(outside) == {"kept": b"kept"}
    assert [(path.stat().st_ctime_ns, path.stat().st_mode) for path in (outside, outside / "kept")] == before


def test_trailing_data_is_bounded_and_verified(tmp_path: Path) -> None:
    tar = tar_of(entry("a"))
    assert "out of proportion" in unpacked(tmp_path / "a", tar + bytes(10**5), content_bytes_max=10**5).refusal
    assert "diff id" in unpacked(tmp_path / "b", tar, tar + b"x").refusal
    assert "ends too early" in unpacked(tmp_path / "c", tar, gzip.compress(tar)[:-1]).refusal
    assert "invalid tar header" in unpacked(tmp_path / "d", tar[:512] + b"x" * 512).refusal
    assert not unpacked(tmp_path / "e", b"").refusal


def random_entries(rng: random.Random, outside: Path) -> Iterator[Entry]:
    def path() -> str:
        return "/".join([*rng.choices("ab", k=rng.choice((0, 0, 1, 1, 2))), rng.choice("abc")])

    for _ in range(rng.randrange(1, 9)):
        parent, slash, name = (whole := path()).rpartition("/")
        yield rng.choice(
            [
                entry(whole, rng.randbytes(rng.choice((0, 1, 512, 900)))),
                entry(f"{whole}/"),
                entry(f"{whole}/"),
                entry(f"{parent}{slash}.wh.{name}"),
                entry(f"{whole}/.wh..wh..opq"),
                link(whole, rng.choice((outside, "../outside", "..", path()))),
            ]
        )


def modelled(entries: list[Entry]) -> Tree | None:
    """Return the expected tree, or None if the layer must be rejected.

    This models "Applying Changesets" in the OCI Image Format Specification.
    """
    top: Tree = {}
    for member, content in entries:
        *parents, name = member.name.rstrip("/").split("/")
        tree = top
        for part in parents:
            if tree.setdefault(part, {}) is None:
                tree[part] = {".": True}
            if not isinstance(tree := tree[part], dict):
                return None
        if name == ".wh..wh..opq":
            tree["."] = True
        elif name.startswith(".wh."):
            if isinstance(hidden := tree.setdefault(name[4:], None), dict):
                hidden["."] = True
        elif not member.isdir():
            tree[name] = member.linkname or content
        elif not isinstance(tree.setdefault(name, {}), dict):
            tree[name] = {".": True}
    return top


def test_random_layers_match_the_model_and_never_escape(tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    complete, descriptors = 0, len(list(Path("/proc/self/fd").iterdir()))
    for seed in range(300):
        rng = random.Random(seed)
        entries = list(random_entries(rng, outside))
        tar, expected = tar_of(*entries), modelled(entries)
        with tempfile.TemporaryDirectory(dir=tmp_path) as place:
            outcome = unpacked(Path(place), tar, gzip.compress(tar, 1) if seed % 2 else tar)
            assert (None if outcome.refusal else tree_of(Path(place))) == expected, seed
        complete += expected is not None
        header = bytearray(tar[:512])
        for _ in range(rng.randrange(1, 4)):
            header[rng.choice((0, 1, 100, 108, 116, 124, 125, 136, 156, 157))] = rng.choice(b"\0\xff\x80./1257xgLKS")
        header[148:156] = b"%06o\0 " % (sum(header[:148]) + 256 + sum(header[156:]))
        with tempfile.TemporaryDirectory(dir=tmp_path) as place:
            assert not unpacked(Path(place), bytes(header) + tar[512:]).errno, seed
        assert tree_of(tmp_path) == {"outside": {}}, seed
    assert 100 < complete < 300
    assert len(list(Path("/proc/self/fd").iterdir())) <= descriptors

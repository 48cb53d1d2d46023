"""Compares the trees, packs and indexes that Pistage writes with Git's, for generated listings."""

import subprocess
from pathlib import Path
from random import Random

import pytest

from pistage.agent.checkout.git_formats import GitPackWriter, write_index
from pistage.git.objects import (
    Listing,
    difference,
    is_valid_listing,
    listing_lines,
    object_id,
    parse_listing,
    row_of,
    tree_objects,
    with_difference,
)
from tests.support.git.server import ENVIRONMENT
from tests.support.nightly import seeds

NAMES = (b"a", b"a.b", b"a-", b"a0", b"a b", b"\t", b"\n", b"\xff", b"l" * 2100)
MODES = (b"100644", b"100755", b"120000", b"160000")
SIZES = (0, 1, 15, 16, 2047, 2048, 70_000)  # around the lengths at which an object's header grows


def a_listing(chance: Random, blobs: list[bytes]) -> Listing:
    paths = sorted({b"/".join(chance.choices(NAMES, k=chance.randint(1, 4))) for _ in range(chance.randrange(60))})
    files = [path for path in paths if not any(other.startswith(path + b"/") for other in paths)]
    chance.shuffle(files)
    return {path: row_of(chance.choice(MODES), chance.choice(blobs)) for path in files}


@pytest.mark.parametrize("seed", range(seeds(6, 200)))
def test_git_reads_what_pistage_writes(tmp_path: Path, seed: int) -> None:
    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words], cwd=tmp_path, env=ENVIRONMENT)

    chance = Random(seed)
    algorithm = ("sha1", "sha256")[seed % 2]
    git("init", "-q", "--template=", f"--object-format={algorithm}")
    blobs = {object_id(algorithm, b"blob", len(one), [one]): one for one in map(chance.randbytes, SIZES)}
    listing = a_listing(chance, list(blobs))
    trees = tree_objects(listing, algorithm)
    file = tmp_path / ".git/objects/pack/pack-a.pack"
    with file.open("w+b") as opened:
        pack = GitPackWriter(opened, algorithm)
        for name, content in [*blobs.items(), *trees.items(), *blobs.items()]:
            pack.add(name, b"tree" if name in trees else b"blob", len(content), [content[:9], content[9:]])
            pack.add(name[::-1], b"blob", len(content), [content])  # the wrong id
        file.with_suffix(".idx").write_bytes(pack.finish())
    write_index(tmp_path / ".git/index", listing, algorithm)

    git("index-pack", "-o", "by-git.idx", str(file))
    assert (tmp_path / "by-git.idx").read_bytes() == file.with_suffix(".idx").read_bytes()
    root = git("write-tree").strip()
    assert root == next(reversed(trees))
    listed = git("ls-tree", "-r", "-z", root.decode())
    assert listed == b"".join(listing_lines(listing).values())
    assert parse_listing(listed) == listing and is_valid_listing(listing, algorithm)
    other = a_listing(chance, list(blobs))
    changes = b"".join(listing_lines(difference(listing, other)).values())
    assert with_difference(listing, parse_listing(changes)) == other

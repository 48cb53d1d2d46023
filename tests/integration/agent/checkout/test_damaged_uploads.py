"""Fuzzes the checkout of an uploaded tree: any damage gives a checkout in the workspace, or a permanent failure."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import FailureClass
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.uploaded_tree import TreeManifest, UploadedHistory, unpack_manifest
from tests.support.agent.uploaded_trees import BundleContents, RemoteCheckouts
from tests.support.git.server import WorkingTree
from tests.support.nightly import seeds

PARTS = ("a", "d", "sub", "out", "up", "..", ".", "", ".git", ".GIT", "config", "\udcff", "\n", "n" * 256, "d/" * 300)
COMMITS = ("", "0" * 40, "0" * 64)


def a_path(chance: Random) -> str:
    return "/".join(chance.choices(PARTS, k=chance.randint(1, 3)))


def with_other_bytes(content: bytes, chance: Random) -> bytes:
    start = chance.randint(0, len(content))
    new = chance.choice([b"", b"\0", b"\t", b" ", b"\n", b"/", b"/../", chance.randbytes(1), content])
    return content[:start] + new + content[start + chance.choice([0, 1, 1, 40, len(content)]) :]


def with_other_field(manifest: TreeManifest, chance: Random) -> TreeManifest:
    repositories = list(manifest.repositories)
    name = a_path(chance).encode(errors="surrogateescape")
    history = UploadedHistory(depth=chance.choice([0, 1, 2**62]), boundary=COMMITS)
    changes = [
        {"prefix": name + b"/"},
        {"commit": chance.choice(COMMITS)},
        {"is_sha256": True},
        {"histories": (history,) * chance.choice([1, 2, 1000])},
        {"url": name, "submodules": ((name, b"\0\n"),)},
    ]
    number = chance.randrange(len(repositories))
    repositories[number] = replace(repositories[number], **chance.choice(changes))
    return replace(manifest, repositories=tuple(repositories * chance.choice([1, 1, 1, 2])))


def damaged(whole: BundleContents, chance: Random, outside: Path) -> BundleContents:
    contents = dict(whole)
    entry, content = contents[chance.choice(list(contents))]
    path = chance.choice(["files/", "files/", "files/", "lfs/", "git/", ""]) + a_path(chance)
    match chance.choice(["bytes", "bytes", "field", "field", "remove", "copy", "link", "directory", "row"]):
        case "bytes" if entry.kind is FileKind.FILE:
            contents[entry.path] = (entry, with_other_bytes(content, chance))
        case "field":
            entry, content = contents["manifest"]
            contents["manifest"] = (entry, with_other_field(unpack_manifest(content), chance).pack())
        case "copy":
            contents[path] = (replace(entry, path=path, mode=0o7777), content)
        case "link":
            path = chance.choice([path, entry.path])
            target = chance.choice([str(outside), "../outside", "t" * 5000])
            contents[path] = (BundleEntry(path=path, kind=FileKind.LINK, target=target), b"")
        case "directory":
            path = chance.choice([path, entry.path])
            contents[path] = (BundleEntry(path=path, kind=FileKind.DIRECTORY), b"")
        case "row":
            entry, content = contents[chance.choice(["listing", "git/0/committed", "git/1/listing"])]
            row = f"{chance.choice(['100644 blob', '120000 blob', '160000 commit'])} {'1' * 40}\t{a_path(chance)}\0"
            contents[entry.path] = (entry, content + row.encode(errors="surrogateescape"))
        case _:
            del contents[entry.path]
    return contents


def a_tree(directory: Path, outside: Path) -> WorkingTree:
    WorkingTree(directory / "library").commit({"a": "1"})
    tree = WorkingTree(directory / "tree")
    tree.git("-c", "protocol.file.allow=always", "submodule", "add", "-q", str(directory / "library"), "sub")
    (tree.directory / "out").symlink_to(outside)
    (tree.directory / "up").symlink_to("../outside")
    tree.commit({"a": "1", "d/a": "2"})
    tree.git("tag", "v1")
    (tree.directory / "a").write_text("edited")
    return tree


@pytest.mark.real_clock("compares file times with the clock")
@pytest.mark.parametrize("seed", range(seeds(1, 20)))
async def test_damaged_upload_writes_only_its_workspace_or_fails_for_good(tmp_path: Path, seed: int) -> None:
    chance = Random(seed)
    (outside := tmp_path / "outside").mkdir()
    tree = await asyncio.to_thread(a_tree, tmp_path, outside)
    remote = RemoteCheckouts(tmp_path)
    facts = await remote.upload(tree, [Checkout(has_submodules=True, has_lfs=True)])
    for _ in range(60):
        upload = remote.upload_contents(facts, damaged(remote.contents, chance, outside))
        failure = None
        try:
            made = await remote.check_out(upload, has_submodules=True, has_lfs=True)
        except ExecutionError as error:
            failure = error
        if failure is None:
            assert not any((made.directory / ".git/hooks").iterdir())
            assert not any(path.lstat().st_mode & 0o7000 for path in made.directory.iterdir())
        else:
            assert failure.failure in {FailureClass.REFUSED, FailureClass.FAILURE}, failure.reason
        assert not any(outside.iterdir())
        assert not any(tmp_path.glob("remote-agent/checkouts/*/*"))

"""Compares the checkout of a remote run with a local run's, and with a clone of the same changes as a commit."""

import asyncio
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut, Workspace
from tests.support.agent.uploaded_trees import RemoteCheckouts, local_facts_of
from tests.support.git.server import ENVIRONMENT, WorkingTree
from tests.support.nightly import seeds

pytestmark = pytest.mark.real_clock("compares file times with the clock")

NAMES = (
    *("a", "a.b", "a-b", "a0", "b.txt", "c.bat", "d.bin", "e.sh", "x.log", "-n", " s p ", "t\tab", "new\nline"),
    *("ü", "u\u0308x", os.fsdecode(b"\xff"), "*", '"q"', "back\\slash", ":colon", "l" * 200),
)
CONTENTS = (b"", b"one\n", b"one\ntwo\n", b"no end", b"\0\n\1", b"lone\rcr\n")
ATTRIBUTES = ("", "* text=auto\n", "*.txt text\n*.bat text eol=crlf\n*.sh text eol=lf\n*.bin binary\n")
MACHINES: tuple[dict[str, str], ...] = (
    {},
    {"core.autocrlf": "true", "core.fileMode": "false", "core.symlinks": "false"},
    {"core.eol": "crlf", "core.fileMode": "false"},
    {"core.autocrlf": "input", "index.version": "4", "core.splitIndex": "true"},
)


def change(tree: WorkingTree, chance: Random, count: int, *, has_links: bool = True, newline: bytes = b"\n") -> None:
    """Create, edit, rename and delete some files. A change that the file system refuses is left out."""
    rows = [] if has_links else os.fsdecode(output_of(tree, "ls-files", "-z", "--stage")).split("\0")
    fake_links = {row.partition("\t")[2] for row in rows if row.startswith("120000")}
    for _ in range(count):
        new = tree.directory.joinpath(*chance.choices(NAMES[:5], k=chance.randrange(3)), chance.choice(NAMES))
        old = tree.directory / chance.choice([*files_of(tree.directory), "a"])
        if old.name.startswith(".git") or any(one.is_symlink() for one in (new, *new.parents)):
            continue
        content = chance.choice(CONTENTS) + chance.choice([b"", b"%d\n" % chance.randrange(99)])
        if new.relative_to(tree.directory).as_posix() in fake_links:
            continue
        with suppress(OSError):
            new.parent.mkdir(parents=True, exist_ok=True)
            match chance.choice(["create", "create", "create", "edit", "rename", "delete", "mode", "link", "prune"]):
                case "create":
                    endings = (b"\r\n", b"\n") if new.suffix == ".bat" else (newline,)
                    new.write_bytes(content.replace(b"\n", chance.choice(endings)))
                case "edit" if has_links and not old.is_symlink():
                    old.write_bytes(content)
                case "rename":
                    old.rename(new)
                case "delete":
                    old.unlink()
                case "mode" if not old.is_symlink():
                    old.chmod(old.stat().st_mode ^ 0o111)
                case "link" if has_links:
                    new.symlink_to(chance.choice(["a", "../b.txt", "nowhere", "."]))
                case "prune" if old.parent != tree.directory:
                    shutil.rmtree(old.parent)
                    old.parent.write_bytes(b"was a directory")


def files_of(directory: Path) -> dict[str, tuple[str, bytes]]:
    found = {}
    for path in sorted(directory.rglob("*")):
        name = str(path.relative_to(directory))
        if path.is_symlink():
            found[name] = ("link", bytes(path.readlink()))
        elif path.is_file() and not name.startswith(".git/"):
            found[name] = ("executable" if path.stat().st_mode & 0o100 else "file", path.read_bytes())
    return found


def output_of(tree: WorkingTree, *words: str) -> bytes:
    return subprocess.check_output(["git", *words], cwd=tree.directory, env=ENVIRONMENT)


def generated_tree(directory: Path, seed: int) -> Workspace:
    """Return a clone with a local commit and with staged and unstaged changes."""
    chance = Random(seed)
    machine = MACHINES[seed % len(MACHINES)]
    origin = WorkingTree(directory / "origin")
    origin.commit({".gitignore": "*.log\n", ".gitattributes": ATTRIBUTES[seed % len(ATTRIBUTES)]})
    for _ in range(2):
        change(origin, chance, 40)
        origin.commit()
    origin.git("clone", "-q", *(f"-c{name}={value}" for name, value in machine.items()), ".", "../tree")
    tree = Workspace(directory / "tree")
    tree.git("remote", "set-url", "origin", "https://git.example.org/a.git")
    newline = b"\r\n" if "core.autocrlf" in machine else b"\n"
    for words in (("commit", "-qam", "Local", "--allow-empty"), ("add", "-A"), ("add", "-N", "."), ("version",)):
        change(tree, chance, 10, has_links="core.symlinks" not in machine, newline=newline)
        tree.git(*words)
    return tree


@pytest.mark.parametrize("seed", range(seeds(6, 120)))
async def test_remote_checkout_equals_the_local_one_and_a_clone_of_a_commit(tmp_path: Path, seed: int) -> None:
    tree = await asyncio.to_thread(generated_tree, tmp_path, seed)
    depth = (1, 2, 0)[seed // 4 % 3]
    remote = RemoteCheckouts(tmp_path)
    made = await remote(tree, depth=depth)
    facts = await local_facts_of(tree)
    local = await CheckingOut(tmp_path, GitRemote(url=""), tree.directory)(facts, depth=depth)
    tree.commit()
    tree.git("clone", "-q", *[f"--depth={depth}"] * bool(depth), f"file://{tree.directory}", "../clone")

    assert remote.contents["listing"][1] == output_of(tree, "ls-tree", "-r", "-z", "HEAD")
    files = files_of(made.directory)
    assert files == files_of(tmp_path / "clone")
    assert without_cr(files) == without_cr(files_of(local.directory))
    if not MACHINES[seed % len(MACHINES)] and not ATTRIBUTES[seed % len(ATTRIBUTES)]:
        assert files == files_of(local.directory)
    assert made.git("rev-parse", "HEAD") == local.git("rev-parse", "HEAD") == facts.tree_commit
    clone = Workspace(tmp_path / "clone")
    for words in (("status", "--porcelain", "-z"), ("diff", "--binary", "HEAD"), ("log", "--raw", "--format=%T")):
        assert output_of(made, *words) == output_of(local, *words) == output_of(clone, *words)
    assert made.git("diff-files", "--name-only") == made.git("fsck", "--strict", "--no-dangling") == ""


def without_cr(files: dict[str, tuple[str, bytes]]) -> dict[str, tuple[str, bytes]]:
    return {path: (kind, content.replace(b"\r\n", b"\n")) for path, (kind, content) in files.items()}

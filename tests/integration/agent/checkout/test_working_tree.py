"""The checkout of a working tree has its files as they are, and leaves it as it is."""

import shutil
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut
from tests.support.git.server import WorkingTree

NONE = GitRemote(url="")


def local(tree: WorkingTree, commit: str) -> GitFacts:
    return GitFacts(repository="", event=GitEvent.LOCAL, commit=commit, branch="main", directory=str(tree.directory))


def state_of(directory: Path) -> dict[Path, int]:
    return {path: path.lstat().st_ctime_ns for path in (directory, *directory.rglob("*"))}


@pytest.mark.parametrize("depth", [1, 0])
async def test_it_has_what_is_not_committed_and_not_what_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, depth: int
) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.commit({"changed": "1", "gone/a": "1", "linked/secret": "1", ".gitignore": "*.log\n"})
    commit = tree.commit({"same/a": "1"})
    (tmp_path / "git").mkdir()
    for name, text in {"git/ignore": ".env\n", "secret": "2"}.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in ("changed", "new", "a.log", ".env"):
        (tree.directory / name).write_text("2")
    for name in ("gone", "linked"):
        shutil.rmtree(tree.directory / name)
    (tree.directory / "linked").symlink_to(tmp_path)
    before = state_of(tree.directory)
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit), depth=depth)
    assert state_of(tree.directory) == before
    told = made.git("status", "--porcelain", "--ignored").split()
    assert told == ["M", "changed", "D", "gone/a", "D", "linked/secret", "??", "linked", "??", "new"]
    assert (made.git("rev-parse", "HEAD"), made.git("rev-list", "--count", "HEAD")) == (commit, "1" if depth else "2")


async def test_it_needs_no_commit_and_has_submodules_if_asked(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    inner = WorkingTree(tree.directory / "lib").commit({"a": "1"})
    (tree.directory / "lib" / "a").write_text("2")
    tree.git("add", "lib")
    check_out = CheckingOut(tmp_path, NONE, tree.directory)
    assert not any(((await check_out(local(tree, ""))).directory / "lib").iterdir())
    made = await check_out(local(tree, ""), has_submodules=True)
    assert (made.read("lib/a"), made.git("-C", "lib", "rev-parse", "HEAD")) == ("2", inner)
    assert made.git("branch", "--show-current") == "main"


async def test_a_tree_that_was_not_opened_to_the_agent_is_refused(tmp_path: Path) -> None:
    opened = WorkingTree(tmp_path / "tree").directory
    with pytest.raises(ExecutionError, match="it is of a working tree"):
        await CheckingOut(tmp_path, NONE, opened)(local(WorkingTree(tmp_path / "tree" / "other"), ""))

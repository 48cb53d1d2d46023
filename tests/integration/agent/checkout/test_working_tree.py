"""Tests of the Git checkout for a local run, which runs a pipeline on the developer's own working tree.

The checkout copies the tree with its uncommitted changes, and never modifies it.
"""

import asyncio
import os
import shutil
import subprocess
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest

from pistage.agent.checkout.git_config import git_environment
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.git.working_files import colliding_paths
from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut, Workspace
from tests.support.agent.uploaded_trees import local_facts_of
from tests.support.git.server import ENVIRONMENT, WorkingTree

pytestmark = pytest.mark.real_clock("compares file times with the clock")

NONE = GitRemote(url="")


def local(tree: WorkingTree, commit: str) -> GitFacts:
    """Return the Git context of a local run that 0.7.0 has planned, whose edits are only staged."""
    return GitFacts(repository="", event=GitEvent.LOCAL, commit=commit, branch="main", directory=str(tree.directory))


def state_of(directory: Path) -> dict[Path, int]:
    """Return the ctime of every path, to detect changes.

    For Git objects, return the size, because Git touches an existing object instead of writing it again.
    """
    paths = (directory, *directory.rglob("*"))
    return {one: one.lstat().st_size if ".git/objects/" in str(one) else one.lstat().st_ctime_ns for one in paths}


@pytest.mark.parametrize("depth", [1, 0])
async def test_checkout_has_uncommitted_files_but_no_ignored_files(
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
    told = made.git("status", "--porcelain", "--ignored", "--no-renames").split()
    assert told == ["M", "changed", "D", "gone/a", "A", "linked", "D", "linked/secret", "A", "new"]
    assert (made.git("rev-parse", "HEAD"), made.git("rev-list", "--count", "HEAD")) == (commit, "1" if depth else "2")


async def test_edits_are_committed_and_the_planned_commit_follows_later_edits(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    commit = tree.commit({"a": "1"})
    assert (await local_facts_of(tree)).tree_commit == commit
    (tree.directory / "a").write_text("2")
    before = state_of(tree.directory)
    facts = await local_facts_of(tree)
    check_out = CheckingOut(tmp_path, NONE, tree.directory)
    made = await check_out(facts, depth=0)
    assert state_of(tree.directory) == before
    assert (made.git("rev-list", "HEAD").split(), made.git("status", "--porcelain")) == (
        [facts.tree_commit, commit],
        "",
    )
    (tree.directory / "a").write_text("3")
    retried = await check_out(facts)
    assert (retried.git("show", f"{facts.tree_commit}:a"), retried.git("rev-list", "--count", "HEAD")) == ("3", "1")


async def test_tree_without_commits_can_be_checked_out_with_submodules(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    inner = WorkingTree(tree.directory / "lib").commit({"a": "1"})
    (tree.directory / "lib" / "a").write_text("2")
    tree.git("add", "lib")
    check_out = CheckingOut(tmp_path, NONE, tree.directory)
    assert not any(((await check_out(local(tree, ""))).directory / "lib").iterdir())
    made = await check_out(local(tree, ""), has_submodules=True)
    assert (made.read("lib/a"), made.git("-C", "lib", "rev-parse", "HEAD")) == ("2", inner)
    assert made.git("branch", "--show-current") == "main"


async def test_tree_that_the_agent_may_not_access_is_rejected(tmp_path: Path) -> None:
    opened = WorkingTree(tmp_path / "tree").directory
    with pytest.raises(ExecutionError, match="it needs a local working tree"):
        await CheckingOut(tmp_path, NONE, opened)(local(WorkingTree(tmp_path / "tree" / "other"), ""))


async def test_files_outside_a_sparse_checkout_are_restored_and_missing_submodules_are_reported(tmp_path: Path) -> None:
    library, tree = WorkingTree(tmp_path / "library"), WorkingTree(tmp_path / "tree")
    library.commit({"a": "1"})
    for path in ("web/there", "web/missing"):
        tree.git("-c", "protocol.file.allow=always", "submodule", "add", "-q", "../library", path)
    commit = tree.commit({"api/b": "1"})
    tree.git("submodule", "deinit", "-q", "web/missing")
    tree.git("sparse-checkout", "set", "--sparse-index", "web")
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit), has_submodules=True)
    (submodules,) = made.remarks
    assert (made.read("api/b"), made.git("status", "--porcelain")) == ("1", "")
    assert "submodules that were not fetched: web/missing;" in submodules
    assert made.git("ls-files").split() == [".gitmodules", "api/b", "web/missing", "web/there"]
    assert made.git("submodule", "status", "web/there")[0] not in "-+"


async def test_partial_clone_fetches_the_blobs_of_its_history(tmp_path: Path) -> None:
    origin = WorkingTree(tmp_path / "origin")
    origin.git("config", "uploadpack.allowFilter", "true")
    origin.commit({"a": "old"})
    commit = origin.commit({"a": "new"})
    origin.git("clone", "-q", "--filter=blob:none", f"file://{origin.directory}", "../tree")
    tree = Workspace(tmp_path / "tree")
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit), depth=0)
    assert made.git("show", "HEAD~:a") == "old"


@pytest.mark.parametrize("where", ["xdg", "system", "variables", "include"])
async def test_every_git_config_source_is_honored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str) -> None:
    tree = WorkingTree(tmp_path / "tree")
    commit = tree.commit({"a": "1"})
    (tree.directory / ".envrc").write_text("key")
    (tmp_path / "ignored").write_text(".envrc\n")
    file = tmp_path / (".config/git/config" if where == "xdg" else "other")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("[core]\nexcludesFile = ~/ignored\n")
    (tmp_path / ".gitconfig").write_text('[includeIf "gitdir:~/tree/"]\npath = other\n' if where == "include" else "")
    for name in ("XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL", "GIT_CONFIG_NOSYSTEM"):
        monkeypatch.delenv(name, raising=False)
    variables = {
        "system": {"GIT_CONFIG_SYSTEM": str(file)},
        "variables": {"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "include.path", "GIT_CONFIG_VALUE_0": str(file)},
    }
    of_a_hook = {"GIT_DIR": "/nowhere", "GIT_INDEX_FILE": "/nowhere"}
    for name, value in ({"HOME": str(tmp_path)} | of_a_hook | variables.get(where, {})).items():
        monkeypatch.setenv(name, value)
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit))
    assert sorted(one.name for one in made.directory.iterdir()) == [".git", "a"]


@pytest.mark.parametrize(
    ("written", "seen"),
    [
        ("https://ada:hush@git.example.org/a.git", "https://git.example.org/a.git"),
        ("git@git.example.org:a.git", "git@git.example.org:a.git"),
        ("ssh://ada:hush@git.example.org/a.git", None),
        ("https://git.example.org/a.git?token=hush", None),
    ],
)
async def test_origin_url_is_copied_without_credentials(tmp_path: Path, written: str, seen: str | None) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.git("remote", "add", "origin", written)
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, tree.commit({"a": "1"})))
    assert "hush" not in made.read(".git/config")
    assert made.git("config", "--default=", "remote.origin.url") == (seen or "")
    assert not seen or made.git("rev-parse", "--abbrev-ref", "@{upstream}") == "origin/main"


@pytest.mark.git_lfs
async def test_a_reset_keeps_the_contents_of_lfs_files(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.git("lfs", "install", "--local", "--skip-repo")
    commit = tree.commit({".gitattributes": "*.png filter=lfs -text\n", "a.png": "large", "b/same.png": "large"})
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit))
    assert "oid sha256:" in made.git("show", "HEAD:a.png")
    of_step = ENVIRONMENT | git_environment({}, has_lfs=True, has_several_users=False)
    await asyncio.to_thread(subprocess.check_output, ["git", "reset", "--hard"], cwd=made.directory, env=of_step)
    assert (made.read("a.png"), made.read("b/same.png")) == ("large", "large")


async def test_tree_on_a_windows_drive_gets_the_committed_modes_and_links(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    (tree.directory / "link").symlink_to("plain")
    (tree.directory / "script").touch(0o755)
    commit = tree.commit({"plain": "1\n"})
    for setting in ("core.fileMode no", "core.symlinks false", "core.autocrlf true"):
        tree.git("config", *setting.split())
    tree.git("rm", "-rqf", ".")
    tree.git("reset", "-q", "--hard")
    (tree.directory / "plain").chmod(0o777)
    (tree.directory / "script").chmod(0o666)
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit))
    assert made.git("-c", "core.fileMode=true", "status", "--porcelain") == tree.git("status", "--porcelain") == ""


@pytest.mark.parametrize("autocrlf", ["true", "input"])
async def test_line_endings_are_those_of_a_clone(tmp_path: Path, autocrlf: str) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.commit({"old": "1\n", "kept": "1\r\n", ".gitattributes": "*.bat eol=crlf\n*.raw -text\n*.up filter=up\n"})
    tree.git("config", "core.autocrlf", autocrlf)
    tree.git("config", "filter.up.clean", "tr a-z A-Z")
    converted, unconverted = ("old", "new\tfile"), ("kept", "a.bat", "a.raw", "a.up")
    for name in (*converted, *unconverted):
        (tree.directory / name).write_bytes(b"a\r\n")
    (tree.directory / "old").chmod(0o755)
    made = await CheckingOut(tmp_path, NONE, tree.directory)(await local_facts_of(tree))
    assert {(made.directory / name).read_bytes() for name in converted} == {b"a\n"}
    assert {(made.directory / name).read_bytes() for name in unconverted} == {b"a\r\n"}
    assert os.access(made.directory / "old", os.X_OK)


async def test_assume_unchanged_and_skip_worktree_edits_are_left_out(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    commit = tree.commit(dict.fromkeys("abc", "old"))
    tree.git("update-index", "--assume-unchanged", "a", "b")
    tree.git("update-index", "--skip-worktree", "b", "c")
    for name in "abc":
        (tree.directory / name).write_text("edited")
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit))
    assert {made.git("show", f":{name}") for name in "abc"} == set(map(made.read, "abc")) == {"old"}
    assert made.remarks[0].endswith("assume-unchanged or skip-worktree: a, b, c")


async def test_nested_repos_lfs_pointers_and_shallow_history_are_reported(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    tree.commit({"a.png": f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 1\n"})
    commit = tree.commit({".gitattributes": "*.png filter=lfs\n"})
    (tree.directory / ".git/shallow").write_text(f"{commit}\n")
    WorkingTree(tree.directory / "vendor").commit({"a": "1"})
    check_out = CheckingOut(tmp_path, NONE, tree.directory)
    nested, pointers, history = (await check_out(local(tree, commit), depth=0, has_lfs=True)).remarks
    assert "vendor/" in nested and "a.png; run `git lfs pull`" in pointers and "--unshallow" in history
    assert (await check_out(local(tree, commit))).remarks == (nested,)


async def test_names_that_the_file_system_cannot_tell_apart_are_reported(tmp_path: Path) -> None:
    tree = WorkingTree(tmp_path / "tree")
    commit = tree.commit(dict.fromkeys(("README", "readme", "caf\xe9", "cafe\u0301", "Makefile", "makefile"), "1"))
    for name, alias in (("README", "readme"), ("caf\xe9", "cafe\u0301")):  # as if APFS had stored them
        (tree.directory / alias).unlink()
        (tree.directory / alias).hardlink_to(tree.directory / name)
    (tree.directory / "MAKEFILE").symlink_to("Makefile")
    made = await CheckingOut(tmp_path, NONE, tree.directory)(local(tree, commit))
    (remark,) = made.remarks
    assert "cannot tell apart: README, " in remark and remark.count("caf") == 2 and "akefile" not in remark


def test_each_of_many_similar_names_is_examined_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = list(map("".join, product("aA", repeat=8)))  # a pull request from a fork may have any number
    for name in names:
        (tmp_path / name).touch()
    monkeypatch.setattr(os, "stat", counted := Mock(wraps=os.stat))
    assert colliding_paths(tmp_path, names) == []
    assert counted.call_count <= len(names)

"""Tests of the checkout for a remote run: the user's machine packs a working tree, and an agent rebuilds it."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from pistage.agent.checkout.checkouts import takes_edits
from pistage.agent.checkout.git_config import git_environment
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.cli.local.packed_tree import TreeChangedError, pack_tree
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.reuse import Reuse
from pistage.errors import Code, PistageError
from pistage.git.local_repository import LocalRepository
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.uploaded_tree import UploadedHistory, unpack_manifest
from tests.support.agent.checkouts import Workspace
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.uploaded_trees import BundleContents, RemoteCheckouts, contents_of, facts_of
from tests.support.git.server import ENVIRONMENT, WorkingTree

pytestmark = pytest.mark.real_clock("compares file times with the clock")

LARGE = pytest.mark.nightly("tests/integration/agent/checkout/test_uploaded_tree.py")
ANY_PROTOCOL = ("-c", "protocol.file.allow=always")


@pytest.fixture
def tree(tmp_path: Path) -> WorkingTree:
    return WorkingTree(tmp_path / "tree")


@pytest.fixture
def remote(tmp_path: Path) -> RemoteCheckouts:
    return RemoteCheckouts(tmp_path)


def write(tree: WorkingTree, files: dict[str, str]) -> None:
    for path, text in files.items():
        (tree.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (tree.directory / path).write_bytes(text.encode())


def state_of(directory: Path) -> dict[Path, int]:
    return {one: one.lstat().st_ctime_ns for one in (directory, *directory.rglob("*"))}


def files_in(made: Workspace) -> list[str]:
    return sorted(str(one.relative_to(made.directory)) for one in made.directory.rglob("*") if not one.is_dir())


def last_changes(made: Workspace) -> list[str]:
    """Return the changes of HEAD, such as "M path"."""
    return made.git("show", "--format=", "--name-status", "--no-renames").replace("\t", " ").split("\n")


def is_sent(remote: RemoteCheckouts, text: bytes) -> bool:
    """Return whether the last upload has `text` in a file, or in an object of a pack."""
    probe = WorkingTree(remote.directory / "probe")
    for path, (_, content) in remote.contents.items():
        if "/pack-" in path:
            subprocess.run(["git", "unpack-objects"], cwd=probe.directory, env=ENVIRONMENT, input=content, check=True)
    words = ["git", "cat-file", "--batch-all-objects", "--batch"]
    objects = subprocess.check_output(words, cwd=probe.directory, env=ENVIRONMENT)
    return text in objects or any(text in content for _, content in remote.contents.values())


def assert_sound(made: Workspace) -> None:
    """Assert that Git finds no damaged, missing or needless object, and no change that is not staged."""
    unreachable = made.git("fsck", "--strict", "--unreachable", "--no-progress").splitlines()
    assert [line for line in unreachable if not line.startswith("unreachable tree")] == []  # those of the index
    assert made.git("diff-files", "--name-only", "--ignore-submodules") == ""


async def test_steps_see_the_changes_and_the_tree_stays_untouched(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"old": "1"})
    commit = tree.commit({".gitignore": ".env\n", "changed": "1\n", "gone/a": "2\n", "same/a": "3\n"})
    tree.git("tag", "-a", "-m", "One", "v1")
    (tree.directory / "gone/a").unlink()
    write(tree, {"changed": "edited\n", "new": "untracked\n", ".env": "hush"})
    before = state_of(tree.directory)
    made = await remote(tree, depth=2)
    assert state_of(tree.directory) == before
    assert (made.git("status", "--porcelain", "--ignored"), made.git("rev-list", "--count", "HEAD")) == ("", "2")
    assert last_changes(made) == ["M changed", "D gone/a", "A new"]
    assert "-1\n+edited" in made.git("show")
    assert (made.git("rev-parse", "HEAD~"), made.git("describe", "--dirty")[:6]) == (commit, "v1-1-g")
    assert made.git("branch", "--show-current") == "main"
    assert_sound(made)
    made.git("reset", "-q", "--hard", "HEAD~")
    assert made.read("gone/a") == "2\n"


async def test_private_things_stay_on_the_machine(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    pushed = tree.commit({".gitignore": "ignored\n", "a": "1"})
    tree.git("remote", "add", "team", "https://ada:hush@git.example.org/a.git")
    tree.git("config", "http.extraHeader", "Authorization: hush")
    tree.git("update-ref", "refs/remotes/team/main", pushed)
    tree.git("tag", "v1")
    tree.git("switch", "-qc", "hush-branch")
    private = [tree.commit({"b": "hush"}), tree.git("rev-parse", "HEAD:b")]
    tree.git("tag", "-a", "-m", "hush", "hush-tag")
    tree.git("update-ref", "refs/remotes/fork/hush", "HEAD")
    tree.git("switch", "-qc", "feature", "main")
    write(tree, {"a": "hush stashed", "ignored": "hush", ".git/hooks/post-checkout": "hush"})
    tree.git("stash", "-q")
    tree.git("notes", "add", "-m", "hush")
    private += tree.git("rev-parse", "stash", "stash:a", "hush-tag", "refs/notes/commits").split()
    tree.commit({"c": "unpushed"})
    facts = await remote.upload(tree, [Checkout(depth=depth) for depth in (0, 1, 5)], "team")
    assert not any(b"hush" in block or bytes(tree.directory) in block for block in remote.masters.blocks.values())
    made = await remote.check_out(facts, depth=0)
    assert not any(map(made.has_object, private))
    assert made.git("for-each-ref", "--format=%(refname:lstrip=1)").split() == [
        *("heads/feature", "remotes/origin/HEAD", "remotes/origin/feature", "remotes/origin/main", "tags/v1")
    ]
    assert made.git("config", "remote.origin.url") == "https://git.example.org/a.git"
    assert_sound(made)


@pytest.mark.parametrize(
    ("written", "expanded"),
    [("team:", "https://ada:hush@git.example.org/"), ("https://git.example.org/", "git@git.example.org:")],
)
async def test_origin_needs_none_of_the_users_url_rules(
    tree: WorkingTree, remote: RemoteCheckouts, written: str, expanded: str
) -> None:
    tree.git("remote", "add", "origin", f"{written}a.git")
    tree.git("config", f"url.{expanded}.insteadOf", written)
    assert (await remote(tree)).git("config", "remote.origin.url") == "https://git.example.org/a.git"


async def test_each_task_gets_the_history_of_a_clone_with_its_depth(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    for number in range(3):
        tree.commit({"a": f"{number}", f"d/{number}": "x"})
        tree.git("tag", "-a", "-m", "Release", f"v{number}")
    tree.git("switch", "-qc", "side", "HEAD~")
    tree.commit({"b": "side"})
    tree.git("switch", "-q", "main")
    tree.git("merge", "-q", "--no-edit", "side")
    facts = await remote.upload(tree, [Checkout(depth=depth) for depth in (3, 0, 1, 2)])
    for depth in (1, 2, 3, 0):
        made = await remote.check_out(facts, depth=depth)
        clone = Workspace(tree.directory.with_name(f"clone-{depth}"))
        tree.git("clone", "-q", *[f"--depth={depth}"] * bool(depth), f"file://{tree.directory}", str(clone.directory))
        for words in (("log", "--stat", "--format=%H %P"), ("tag",), ("describe", "--always")):
            assert made.git(*words) == clone.git(*words)
        made.check(facts.commit)
        assert made.remarks == ()


async def test_task_that_wants_more_than_was_uploaded_is_told(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"a": "1"})
    tree.commit({"a": "2"})
    facts = await remote.upload(tree)
    assert (await remote.check_out(facts, depth=0)).remarks == (
        "the checkout lacks older commits, which were not uploaded",
    )
    with pytest.raises(ExecutionError, match="needs submodules, but they were not uploaded"):
        await remote.check_out(facts, has_submodules=True)


@pytest.mark.parametrize("algorithm", ["sha1", "sha256"])
async def test_trees_before_and_after_the_first_commit(tmp_path: Path, remote: RemoteCheckouts, algorithm: str) -> None:
    Workspace(tmp_path).git("init", "-q", "-b", "main", f"--object-format={algorithm}", "tree")
    tree = Workspace(tmp_path / "tree")
    assert (await remote(tree)).git("status", "--porcelain") == ""
    write(tree, {"a/b": "1", "empty": ""})
    made = await remote(tree, depth=0)
    assert last_changes(made) == ["A a/b", "A empty"]
    assert made.git("rev-parse", "--show-object-format") == algorithm
    tree.commit()
    tree.git("checkout", "-q", "--detach", commit := tree.commit({"a/b": "2"}))
    made = await remote(tree, depth=2)
    made.check(commit)
    assert (made.git("branch", "--show-current"), made.git("show", "HEAD~:a/b")) == ("", "1")


async def test_linked_worktree_with_a_conflict(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"a": "1\n"})
    tree.git("worktree", "add", "-q", "-b", "other", "../linked")
    merged = tree.commit({"a": "2\n"})
    linked = Workspace(tree.directory.with_name("linked"))
    commit = linked.commit({"a": "3\n"})
    with pytest.raises(AssertionError):
        linked.git("merge", "main")
    made = await remote(linked)
    assert made.git("status", "--porcelain") == ""
    assert f"\nparent {commit}\nparent {merged}\n" in made.git("cat-file", "commit", "other")
    assert "<<<<<<<" in made.read("a")
    assert_sound(made)


async def test_sparse_shallow_and_partial_clones(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.git("config", "uploadpack.allowFilter", "true")
    (tree.directory / "out").mkdir()
    (tree.directory / "out/link").symlink_to("a")
    for text in "123":
        tree.commit({"in/a": f"in {text}", "out/a": f"out {text}"})
    tree.git("clone", "-q", "--sparse", "--depth=2", "--filter=tree:0", f"file://{tree.directory}", "../clone")
    clone = Workspace(tree.directory.with_name("clone"))
    clone.git("sparse-checkout", "set", "--sparse-index", "in")
    made = await remote(clone, depth=0)
    (shallow,) = remote.warnings
    assert "--unshallow" in shallow
    assert (made.git("status", "--porcelain"), made.read("out/link")) == ("", "out 3")
    assert remote.contents["listing"][1].decode() == tree.git("ls-tree", "-r", "-z", "HEAD")
    assert (made.git("rev-list", "--count", "HEAD"), made.git("show", "HEAD~:out/a")) == ("2", "out 2")
    assert_sound(made)
    write(clone, {"out": "a file in place of the directory"})
    assert last_changes(await remote(clone, depth=2)) == ["A out", "D out/a", "D out/link"]


async def test_commit_with_trees_that_git_would_not_write_today(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"d/a": "1"})

    def store(content: bytes) -> str:
        (tree.directory / ".git/object").write_bytes(content)
        return tree.git("hash-object", "-w", "--literally", "-t", "tree", ".git/object")

    inner = store(b"100664 a\0" + bytes.fromhex(tree.git("rev-parse", "HEAD:d/a")))
    tree.git("reset", "-q", tree.git("commit-tree", "-m", "Old", store(b"040000 d\0" + bytes.fromhex(inner))))
    made = await remote(tree)
    assert (made.git("show", "HEAD:d/a"), made.git("status", "--porcelain")) == ("1", "")


async def test_submodules_arrive_with_their_changes(tmp_path: Path, tree: WorkingTree, remote: RemoteCheckouts) -> None:
    WorkingTree(tmp_path / "inner").commit({"i": "1"})
    library = WorkingTree(tmp_path / "library")
    library.commit({"l": "1"})
    library.git(*ANY_PROTOCOL, "submodule", "add", "-q", "../inner", "inner")
    library.commit()
    for path in ("lib/one", "lib/two"):
        tree.git(*ANY_PROTOCOL, "submodule", "add", "-q", str(library.directory), path)
    tree.git(*ANY_PROTOCOL, "submodule", "update", "-q", "--init", "--recursive")
    tree.git("config", "-f", ".gitmodules", "submodule.lib/two.shallow", "true")
    tree.git("config", "submodule.lib/one.url", "https://ada:hush@git.example.org/l.git")
    tree.git("-C", "lib/one", "remote", "set-url", "origin", "https://ada:hush@git.example.org/l.git")
    tree.commit()
    both = [Checkout(has_submodules=True), Checkout()]
    await remote.upload(tree, both)
    assert remote.contents["listing"][1].decode() == tree.git("ls-tree", "-r", "-z", "HEAD")
    listings = {remote.contents["listing"][1]}
    for text in "23":  # a reuse key must notice each of these edits
        write(tree, {"lib/one/inner/i": text})
        facts = await remote.upload(tree, both)
        listings.add(remote.contents["listing"][1])
    assert len(listings) == 3
    assert not any(b"hush" in block for block in remote.masters.blocks.values())
    made = await remote.check_out(facts, has_submodules=True)
    assert made.read("lib/one/inner/i") == "3"
    for words in (("status", "--porcelain"), ("ls-files", "--stage")):
        assert made.git(*words) == tree.git(*words)
    assert made.git("submodule", "status", "--recursive").count("\n ") == 3
    assert [made.git("-C", f"lib/{name}", "rev-list", "--count", "HEAD") for name in ("one", "two")] == ["2", "1"]
    assert_sound(Workspace(made.directory / "lib/one/inner"))
    without = await remote.check_out(facts)
    without.check(facts.commit)
    assert list((without.directory / "lib/one").iterdir()) == []


@pytest.mark.git_lfs
async def test_lfs_contents_go_only_to_tasks_that_want_them(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.git("lfs", "install", "--local", "--skip-repo")
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 1\n"
    files = {"a.png": "large\r\n" * 5000, "b.png": "old", "empty.png": "", "far.png": pointer}
    tree.commit({".gitattributes": "*.png filter=lfs -text\n", **files})
    write(tree, {"b.png": "new"})
    facts = await remote.upload(tree, [Checkout(has_lfs=True), Checkout()])
    assert remote.warnings == ("the checkout lacks the contents of LFS files: far.png; run `git lfs pull`",)
    without = await remote.check_out(facts)
    made = await remote.check_out(facts, has_lfs=True)
    selected = await remote.check_out(facts, task(script("true"), reuse=Reuse(paths=("b.png",))), has_lfs=True)
    tree.commit()
    assert remote.contents["listing"][1].decode() == tree.git("ls-tree", "-r", "-z", "HEAD")
    assert [without.read(name).strip() for name in files] == [tree.git("show", f"HEAD:{name}") for name in files]
    assert_sound(without)
    assert made.git("fsck", "--no-dangling") == ""
    assert made.read("b.png") == selected.read("b.png") == "new"
    for name in ("a.png", "b.png"):
        (made.directory / name).unlink()
    of_step = ENVIRONMENT | git_environment({}, has_lfs=True, has_several_users=False)
    await asyncio.to_thread(subprocess.check_output, ["git", "checkout", "-q", "."], cwd=made.directory, env=of_step)
    assert ((made.directory / "a.png").read_bytes().decode(), made.read("b.png")) == (files["a.png"], "new")


@pytest.mark.git_lfs
async def test_lfs_contents_that_no_task_wants_are_neither_sent_nor_counted(
    tree: WorkingTree, remote: RemoteCheckouts
) -> None:
    tree.git("lfs", "install", "--local", "--skip-repo")
    tree.commit({".gitattributes": "*.png filter=lfs -text\n", "a.png": "hush"})
    write(tree, {"new.png": "hush too"})
    counted: dict[str, int] = {}
    async with pack_tree(tree.directory, facts_of(tree), (), "origin", check_sizes=counted.update):
        assert list(counted) == [".gitattributes"]
    facts = await remote.upload(tree)
    assert not is_sent(remote, b"hush")
    assert_sound(await remote.check_out(facts))
    with pytest.raises(ExecutionError, match="needs LFS files, but they were not uploaded"):
        await remote.check_out(facts, has_lfs=True)


@pytest.mark.parametrize("has_lfs", [False, True])
async def test_file_that_was_committed_before_lfs_keeps_its_blob(
    tree: WorkingTree, remote: RemoteCheckouts, has_lfs: bool
) -> None:
    write(tree, {"a.png": "x" * 5000})
    os.utime(tree.directory / "a.png", (1e9, 1e9))
    commit = tree.commit({".gitattributes": "*.png filter=lfs -text\n"})
    (await remote(tree, has_lfs=has_lfs)).check(commit)


async def test_files_that_a_filter_encrypts_arrive_as_in_a_clone(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.git("config", "filter.crypt.clean", "echo $$; tr a-z n-za-m")  # the first line is a random salt
    tree.git("config", "filter.crypt.smudge", "tail -n +2 | tr a-z n-za-m")
    tree.git("config", "filter.crypt.required", "true")
    tree.git("config", "core.autocrlf", "true")
    write(tree, {"keys/same": "hush same\n", "keys/edited": "hush\n"})
    os.utime(tree.directory / "keys/same", (1e9, 1e9))
    tree.commit({".gitattributes": "keys/* filter=crypt\n"})
    write(tree, {"keys/edited": "hush edited\n", "keys/new": "hush new\n"})
    before = state_of(tree.directory)
    made = await remote(tree, depth=2)
    assert state_of(tree.directory) == before
    assert not is_sent(remote, b"hush")
    assert last_changes(made) == ["M keys/edited", "A keys/new"]
    for name, text in {"same": b"fnzr", "edited": b"rqvgrq", "new": b"arj"}.items():
        assert (made.directory / "keys" / name).read_bytes().endswith(b"\nuhfu %s\n" % text)
    assert "filter" not in made.read(".git/config")
    assert_sound(made)


@pytest.mark.parametrize("flag", ["--assume-unchanged", "--skip-worktree"])
async def test_edits_that_git_overlooks_stay_on_the_machine(
    tree: WorkingTree, remote: RemoteCheckouts, flag: str
) -> None:
    files = {"settings": "password=\n", "same": "1\n", "a.bat": "rem\r\n"}
    commit = tree.commit({".gitattributes": "*.bat eol=crlf\n", **files})
    tree.git("update-index", flag, *files)
    write(tree, {"settings": "password=hush\n", "a.bat": "rem hush\r\n"})
    made = await remote(tree)
    assert not is_sent(remote, b"hush")
    assert {name: (made.directory / name).read_bytes().decode() for name in files} == files
    assert remote.warnings == (
        "the checkout lacks edits to files with Git's flag assume-unchanged or skip-worktree: a.bat, settings",
    )
    made.check(commit)


async def test_only_submodules_that_a_clone_would_fetch_are_sent(
    tmp_path: Path, tree: WorkingTree, remote: RemoteCheckouts
) -> None:
    WorkingTree(tmp_path / "library").commit({"l": "hush"})
    for path in ("optional", "linked", "damaged"):
        tree.git(*ANY_PROTOCOL, "submodule", "add", "-q", str(tmp_path / "library"), path)
    tree.git("config", "-f", ".gitmodules", "submodule.optional.update", "none")
    WorkingTree(tree.directory / "undeclared").commit({"u": "hush"})
    tree.commit()
    shutil.rmtree(tree.directory / "linked")
    (tree.directory / "linked").symlink_to(tmp_path / "library")
    (tree.directory / "damaged/.git").unlink()
    (tree.directory / "damaged/.git").mkdir()
    made = await remote(tree, has_submodules=True, depth=2)
    assert not is_sent(remote, b"hush")
    assert last_changes(made) == ["T linked"]
    assert "submodules that were not fetched: damaged" in remote.warnings[0]


async def test_every_kind_of_ignored_file_stays_on_the_machine(
    tmp_path: Path, tree: WorkingTree, remote: RemoteCheckouts, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(Workspace(tmp_path), {"git/ignore": "global\n"})
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    tree.commit({"build": "a file", "tracked": "1", "removed": "1"})
    tree.git("worktree", "add", "-q", "../linked")
    write(tree, {".git/info/exclude": "excluded\n"})
    linked = Workspace(tmp_path / "linked")
    (linked.directory / "build").unlink()
    linked.git("rm", "-q", "--cached", "removed")
    write(linked, {".gitignore": "build/\ntracked\nremoved\n", "tracked": "2"})
    write(linked, dict.fromkeys(["global", "excluded", "build/a", "removed"], "hush"))
    made = await remote(linked, depth=2)
    assert not is_sent(remote, b"hush")
    assert last_changes(made) == ["A .gitignore", "D build", "D removed", "M tracked"]


async def test_name_that_git_rejects_is_reported(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    write(tree, {"backup/.GIT/config": ""})
    with pytest.raises(PistageError, match=r"Git does not accept the name .*backup/\.GIT/config"):
        await remote(tree)


async def test_full_history_has_a_readable_name_and_needs_a_remote(tree: WorkingTree) -> None:
    tree.commit({"large": Random(0).randbytes(10_000)})
    tree.commit({"large": None, "manifest": "1"})
    async with pack_tree(tree.directory, facts_of(tree), [Checkout(depth=0)], "") as packed:
        assert max(packed.sizes, key=packed.sizes.__getitem__) == ".git for checkout.depth: 0"
        assert sum(packed.sizes.values()) == packed.size
        assert "lacks the repository's branches" in packed.warnings[0]


async def test_crlf_is_dropped_at_the_border_of_two_pieces(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    text = "x" * (2**20 - 1) + "\r\n" + "y" * (2**20 - 2) + "\r\r\nz\r"
    write(tree, {".gitattributes": "big text\n", "big": text})
    made = await remote(tree)
    assert (made.directory / "big").read_bytes() == text.replace("\r\n", "\n").encode()
    assert made.git("rev-parse", ":big") == tree.git("hash-object", "big")


async def test_files_with_eol_crlf_arrive_as_in_a_clone(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({".gitattributes": "*.bat text eol=crlf\n", "committed.bat": "a\nb\n", "edited.bat": "old\r\n"})
    write(tree, {"edited.bat": "a\nb\r\n", "new.bat": "a\nb\n", "line.bat": "no end"})
    made = await remote(tree)
    for name in ("committed.bat", "edited.bat", "new.bat"):
        assert (made.directory / name).read_bytes() == b"a\r\nb\r\n"
    assert (made.directory / "line.bat").read_bytes() == b"no end"
    assert made.git("diff-files", "--name-only") == made.git("fsck", "--strict", "--no-dangling") == ""


async def test_autocrlf_is_undone_in_files_that_a_checkout_rewrites(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.git("config", "core.autocrlf", "true")
    attributes = "*.c ident\n*.txt text working-tree-encoding=UTF-16LE\n"
    wide = "one\r\n".encode("utf-16-le")
    tree.commit({".gitattributes": attributes, "same.c": b"$Id$\r\n", "edited.c": b"", "same.txt": wide})
    write(tree, {"edited.c": "$Id: outdated $\r\n"})
    (tree.directory / "new.txt").write_bytes(wide)
    made = await remote(tree)
    tree.commit()
    tree.git("clone", "-q", ".", "../clone")
    for name in ("same.c", "edited.c", "same.txt", "new.txt"):
        assert (made.directory / name).read_bytes() == (tree.directory / "../clone" / name).read_bytes()
    assert_sound(made)


async def test_file_that_stands_for_a_link_needs_a_valid_target(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    (tree.directory / "link").symlink_to("a")
    tree.commit()
    for setting in ("core.symlinks false", "core.autocrlf true"):
        tree.git("config", *setting.split())
    (tree.directory / "link").unlink()
    write(tree, {"link": "b\r\n"})
    assert str(((await remote(tree)).directory / "link").readlink()) == "b\n"
    write(tree, {"link": ""})
    with pytest.raises(PistageError, match="link as a link, but it has no valid target"):
        await remote(tree)


async def test_edit_that_the_index_misses_is_in_the_listing(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.git("config", "core.trustCtime", "false")
    for text in ("old", "new"):
        write(tree, {"a": text})
        os.utime(tree.directory / "a", (1e9, 1e9))
        tree.commit()
    assert tree.git("show", "HEAD:a") == "old"
    made = await remote(tree)
    assert (made.read("a"), made.git("show", ":a")) == ("new", "new")


@pytest.mark.parametrize("after", ["two", "longer", "", None])
async def test_file_that_changes_after_packing_fails_the_upload(tree: WorkingTree, after: str | None) -> None:
    tree.commit({"a": "one"})
    async with pack_tree(tree.directory, facts_of(tree), (), "origin") as packed:
        (tree.directory / "a").unlink()
        write(tree, {} if after is None else {"a": after})
        with pytest.raises(TreeChangedError, match="/a changed while"):
            await contents_of(packed)


async def test_listing_describes_the_contents_whenever_a_file_changes(
    tree: WorkingTree, remote: RemoteCheckouts, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree.commit({"a": "000"})
    run = LocalRepository.git
    commands_left = 0

    async def run_and_edit(repository: LocalRepository, *words: str, **options: object) -> bytes:
        nonlocal commands_left
        output = await run(repository, *words, **options)  # type: ignore[arg-type]
        if (commands_left := commands_left - 1) == 0:
            write(tree, {"a": f"{moment:03}"})
        return output

    monkeypatch.setattr(LocalRepository, "git", run_and_edit)
    outcomes = set()
    for moment in range(1, 100):
        commands_left = moment
        try:
            await remote.upload(tree)
        except TreeChangedError:
            outcomes.add("refused")
            continue
        if commands_left > 0:
            break
        outcomes.add("sent")
        assert remote.contents["files/a"][1] == f"{moment:03}".encode()
        assert tree.git("hash-object", "a").encode() in remote.contents["listing"][1]
    assert outcomes == {"sent", "refused"}


async def test_sizes_are_checked_before_git_reads_a_file(tree: WorkingTree) -> None:
    tree.git("config", "filter.read.clean", "touch was-read; cat")
    write(tree, {".git/info/attributes": "* filter=read", "a": "12345"})

    def refuse(sizes: object) -> None:
        raise PistageError(Code.TOO_LARGE, str(sizes))

    with pytest.raises(PistageError, match="'a': 5"):
        async with pack_tree(tree.directory, facts_of(tree), (), "origin", check_sizes=refuse):
            pass
    assert not (tree.directory / "was-read").exists()


@pytest.mark.parametrize(
    ("count", "size", "directories", "depths"),
    [
        (150, 30_000, 10, (1, 0)),
        pytest.param(1_000, 100_000, 30, (1, 0), marks=LARGE),
        pytest.param(50_000, 2_000, 2_000, (1, 0), marks=LARGE),
        pytest.param(50_000, 200, 1, (1,), marks=LARGE),  # a longer history needs the former tree object, of 2 MB
    ],
)
async def test_later_edits_send_at_most_a_megabyte(
    tree: WorkingTree, remote: RemoteCheckouts, count: int, size: int, directories: int, *, depths: tuple[int, ...]
) -> None:
    chance = Random(count)
    tree.git("config", "core.compression", "0")
    names = [f"d{number % directories}/{number}" for number in range(count)]
    tree.commit({name: chance.randbytes(size) for name in names})
    for name in names[::3]:  # their blobs are in a pack from then on
        (tree.directory / name).unlink()
    checkouts = [Checkout(depth=depth) for depth in depths]
    await remote.upload(tree, checkouts)
    for is_committed in (False, True, False):
        with (tree.directory / chance.choice(names[1::3])).open("ab") as file:
            file.write(b"one more line\n")
        if is_committed:
            tree.git("commit", "-qm", "Edit", "--", *tree.git("diff", "--name-only", "--diff-filter=M").split())
        remote.masters.sent = 0
        await remote.upload(tree, checkouts)
        assert 0 < remote.masters.sent <= 1_000_000


async def test_task_with_reuse_downloads_only_its_files(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"api/a": "1", "api/b.md": "2", "web/large": Random(0).randbytes(2_000_000)})
    facts = await remote.upload(tree)
    work = task(script("true"), reuse=Reuse(paths=("api/**", "!**/*.md")), hold_s=60)
    assert files_in(await remote.check_out(facts, work)) == ["api/a"]
    assert remote.masters.fetched < 10_000
    assert remote.written is not None and not remote.written.inputs_digest
    assert not takes_edits(an_assign(work, git=facts))
    with pytest.raises(ExecutionError, match="select no file"):
        await remote.check_out(facts, task(script("true"), reuse=Reuse(paths=("none",))))


async def test_lost_blocks_fail_the_task_unless_the_agent_has_them(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    tree.commit({"a": "1"})
    await remote.check_out(first := await remote.upload(tree))
    write(tree, {"a": "2"})
    second = await remote.upload(tree)
    remote.masters.blocks.clear()
    assert (await remote.check_out(first)).read("a") == "1"
    with pytest.raises(ExecutionError, match=r"could not be downloaded: no master has .* --remote` again"):
        await remote.check_out(second)


def with_file(path: str, content: bytes) -> Callable[[BundleContents], object]:
    return lambda contents: contents.update({path: (BundleEntry(path=path), content)})


def with_submodule(prefix: bytes, **fields: object) -> Callable[[BundleContents], object]:
    def change(contents: BundleContents) -> None:
        manifest = unpack_manifest(contents["manifest"][1])
        (main,) = manifest.repositories
        with_file("manifest", replace(manifest, repositories=(main, replace(main, prefix=prefix, **fields))).pack())(
            contents
        )
        for name in ("listing", "committed", "refs-1"):
            with_file(f"git/1/{name}", b"")(contents)

    return change


MALFORMED: dict[str, Callable[[BundleContents], object]] = {
    "a path in .git": with_file("files/.git/config", b"[core]\nfsmonitor = true\n"),
    "has a path in .git": with_file("files/sub/.GIT/hooks/post-checkout", b"true"),
    "not a valid index": with_file("files/link/below", b"1"),
    "an unknown entry": with_file("config", b""),
    "manifest is malformed": with_file("manifest", b"\xc1"),
    "no manifest": lambda contents: contents.pop("manifest"),
    "git/0/committed is missing": lambda contents: contents.pop("git/0/committed"),
    "a path without a file": lambda contents: contents.pop("files/a"),
    "listing is malformed": with_file("listing", b"100644 blob 12\ta\0"),
    "a listing is malformed": with_file("git/0/committed", b"\xff\0"),
    "ref is malformed": with_file("git/0/refs-1", b"ref: refs/tags/a\n"),
    "index-pack failed": with_file("git/0/pack-1", b"PACK"),
    "levels of directories": with_file("files/" + "d/" * 1500 + "a", b""),
    "their paths are too long": with_file("files/" + "n" * 1_000_000 + "/d" * 200, b""),
    "too many directories": with_file("git/0/committed", b"100644 blob %040d\t%01000000d%s\0" % (1, 1, b"/d" * 200)),
    "does not match its repository's hash algorithm": with_submodule(b"sub/", is_sha256=True),
    "its manifest is malformed": with_submodule(b"sub/", histories=(UploadedHistory(depth=1),) * 1000),
    "invalid directory": with_submodule(b"sub"),
    "link/.git is a duplicate or is invalid": with_submodule(b"link/"),
    "../.git is a duplicate or is invalid": with_submodule(b"../"),
}


async def test_malformed_uploads_fail_the_task_for_good(tree: WorkingTree, remote: RemoteCheckouts) -> None:
    (tree.directory / "link").symlink_to(tree.directory)
    tree.commit({"a": "1"})
    facts = await remote.upload(tree, [Checkout(has_submodules=True)])
    assert remote.contents["files/link"][0].kind is FileKind.LINK
    before = state_of(tree.directory)
    for message, change in MALFORMED.items():
        change(contents := dict(remote.contents))
        with pytest.raises(ExecutionError, match=message) as caught:
            await remote.check_out(remote.upload_contents(facts, contents), has_submodules=True)
        assert caught.value.failure in {FailureClass.REFUSED, FailureClass.FAILURE}
    assert state_of(tree.directory) == before


async def test_tree_above_the_agents_limit_is_not_downloaded(tmp_path: Path, tree: WorkingTree) -> None:
    remote = RemoteCheckouts(tmp_path, mirror_max="1MB")
    tree.commit({"a": bytes(2_000_000)})
    with pytest.raises(ExecutionError, match="mirror_max"):
        await remote(tree)
    assert remote.masters.fetched < 10_000

"""Tests that Git commands print the same in a checkout as in a real clone.

In a local run, they must print the same as in the working tree after `git add -A`.
"""

import os
import shutil
import subprocess
from pathlib import Path
from random import Random

import pytest

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut, CheckoutServer, Workspace
from tests.support.git.server import ENVIRONMENT, WorkingTree
from tests.support.master.repositories import a_push
from tests.support.nightly import seeds

pytestmark = pytest.mark.real_clock("compares file times with the clock")

QUESTIONS = (
    "diff-index HEAD",  # before any command refreshes the index
    "diff-files",
    "describe",
    "describe --tags --always --dirty",
    "describe --tags --exact-match",
    "for-each-ref --format=%(refname):%(objecttype):%(objectname):%(symref):%(upstream):%(contents)",
    "rev-parse --symbolic-full-name HEAD @{upstream} @{push}",
    "status --porcelain=v2 --branch",
    "log --format=%H:%P:%s",
    "ls-files --stage",
    "remote get-url origin",
    "submodule status --recursive",
    "config --get-regexp ^submodule\\..*\\.url",
    "fsck --strict --no-dangling",
)
BRANCHES = ("topic", "fix/a-b", 'we"ird#1', "größe")
PATHS = ("a", "b.sh", "d/e", "d/f/g", "sp ace", "é", "x.log")


def answers(directory: Path, questions: tuple[str, ...] = QUESTIONS) -> dict[str, tuple[bool, bytes]]:
    def answer(question: str) -> tuple[bool, bytes]:
        words = ["git", *question.split()]
        done = subprocess.run(words, cwd=directory, env=ENVIRONMENT, capture_output=True, check=False)
        return done.returncode == 0, done.stdout

    return {question: answer(question) for question in questions}


def grow(tree: WorkingTree, chance: Random, changes: int) -> None:
    """Make random changes: add commits, branches and merges, and create, move and delete tags."""
    for _ in range(changes):
        name, tag = chance.choice(BRANCHES), f"v{chance.randrange(5)}"
        tags = tree.git("tag").split()
        match chance.randrange(8):
            case 0:
                tree.git("switch", "-qC", name)
            case 1:
                tree.git("switch", "-q", "main")
            case 2:
                other = chance.choice(tree.git("branch", "--format=%(refname)").split())
                tree.git("merge", "-q", "--no-ff", "-s", "ours", "-m", "Merge", other)
            case 3:
                tree.git("tag", "-f", tag)
            case 4:
                tree.git("tag", "-fam", f"Notes {chance.random()}", tag, chance.choice(["HEAD", "HEAD", *tags]))
            case 5 if tags:
                tree.git("tag", "-d", chance.choice(tags))
            case _:
                tree.commit({chance.choice(PATHS): str(chance.random())})
    tree.git("switch", "-q", "main")


@pytest.mark.parametrize("seed", range(seeds(2, 60)))
async def test_checkout_matches_a_clone(
    tmp_path: Path, server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, seed: int
) -> None:
    """All rounds share one mirror."""
    chance = Random(seed)
    prices.commit({"a": "0"})
    prices.git("tag", "-am", "First", "first")
    for number in range(4):
        grow(prices, chance, 7)
        refs = prices.git("for-each-ref", "--format=%(refname)", "refs/tags" if number % 2 else "refs/heads").split()
        ref, depth = chance.choice(refs or ["refs/heads/main"]), chance.choice([0, 1, 1, 2, 3, 50])
        commit, name = prices.git("rev-parse", f"{ref}^{{commit}}"), ref.split("/", 2)[2]
        facts = a_push("", commit, event=GitEvent.TAG, tag=name) if "/tags/" in ref else a_push(name, commit)
        clone, shallow = tmp_path / f"clone{number}", [f"--depth={depth}"] if depth else []
        prices.git("clone", "-q", *shallow, "--branch", name, f"file://{prices.directory}", str(clone))
        prices.git("-C", str(clone), "remote", "set-url", "origin", server.remote().url)
        made = await check_out(facts, depth=depth)
        assert answers(made.directory) == answers(clone), (ref, depth)
        assert "/tags/" in ref or made.read(f".git/{ref}") == (clone / ".git" / ref).read_text()


@pytest.mark.parametrize(("depth", "shallow"), [(0, "false"), (1, "false"), (1, "true")])
async def test_submodules_match_those_of_a_clone(
    tmp_path: Path, server: CheckoutServer, prices: WorkingTree, check_out: CheckingOut, *, depth: int, shallow: str
) -> None:
    library = server.repository("library.git")
    (server.root / "library").symlink_to(library.directory)
    library.commit({"a": "1"})
    library.git("tag", "-am", "One", "v1")
    library.commit({"a": "2"})
    from_files = ("-c", "protocol.file.allow=always")
    prices.git(*from_files, "submodule", "add", "-q", "../library.git", "lib")
    prices.git("config", "-f", ".gitmodules", "submodule.lib.shallow", shallow)
    commit = prices.commit()
    if shallow == "false":
        library.commit({"a": "3"})
    how = ("--recurse-submodules", *([f"--depth={depth}"] if depth else []))
    prices.git(*from_files, "clone", "-q", *how, f"file://{prices.directory}", str(tmp_path / "clone"))
    made = await check_out(commit, depth=depth, has_submodules=True)
    questions = (
        "-C lib diff-files",
        "submodule status",
        "-C lib log --format=%H",
        "status -s",
        "-C lib show-ref",
        "-C lib rev-parse main@{upstream}",
    )
    assert answers(made.directory, questions) == answers(tmp_path / "clone", questions)
    assert made.git("config", "submodule.lib.url") == f"{server.url}/library.git"
    facts = GitFacts(repository="", event=GitEvent.LOCAL, commit=commit, directory=str(prices.directory))
    local = await CheckingOut(tmp_path, GitRemote(url=""), prices.directory)(facts, depth=depth, has_submodules=True)
    assert local.git("-C", "lib", "log") == made.git("-C", "lib", "log")
    if depth:
        server.login = ("bot", "another")
        mirrored = await check_out(commit, depth=depth, has_submodules=True)
        assert answers(mirrored.directory, questions) == answers(tmp_path / "clone", questions)


def edit(tree: WorkingTree, chance: Random) -> None:
    path = tree.directory / chance.choice([*PATHS, "d", "a/below", "new"])
    if any(one.is_symlink() or one.is_file() for one in path.parents):
        return
    shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink(missing_ok=True)
    path.parent.mkdir(parents=True, exist_ok=True)
    match chance.randrange(6):
        case 0:
            return
        case 1:
            path.symlink_to("elsewhere")
        case _:
            path.write_text(str(chance.random()))
            path.chmod(chance.choice([0o644, 0o755]))
    if how := chance.choice([(), (), ("-f",), ("-f", "--intent-to-add")]):
        tree.git("add", *how, str(path))


@pytest.mark.parametrize("seed", range(seeds(4, 100)))
async def test_local_checkout_matches_the_fully_staged_working_tree(tmp_path: Path, seed: int) -> None:
    chance, tree = Random(seed), WorkingTree(tmp_path / "tree")
    (tree.directory / ".gitignore").write_text("*.log\n")
    commit = ""
    if seed % 4:
        tree.commit({"a": "0"})
        grow(tree, chance, 6)
        commit = tree.git("rev-parse", "HEAD")
    tree.git("config", *chance.choice([("core.splitIndex", "true"), ("index.version", "4"), ("color.ui", "always")]))
    for _ in range(8):
        edit(tree, chance)
    facts = GitFacts(repository="", event=GitEvent.LOCAL, commit=commit, branch="main", directory=str(tree.directory))
    made: Workspace = await CheckingOut(tmp_path, GitRemote(url=""), tree.directory)(facts, depth=50)
    assert made.git("diff-files") == ""
    tree.git("add", "-A")
    questions = ("ls-files --stage", "status --porcelain", "diff", "diff --cached --no-color", "tag -n --merged")
    assert answers(made.directory, questions) == answers(tree.directory, questions)
    listed = os.fsdecode(answers(made.directory, ("ls-files -z",))["ls-files -z"][1]).split("\0")[:-1]
    assert all(os.path.lexists(made.directory / path) for path in listed)

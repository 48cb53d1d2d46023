"""Checkouts of a working tree: its files as they are, for runs on a person's own machine. Nothing is written to it."""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import (
    CheckoutPlace,
    History,
    add_history,
    cut_commits,
    history_of,
    is_commit_name,
    write_history,
)
from pistage.background import run_in_thread
from pistage.core.plans.git import BRANCHES, TAGS, Checkout, GitFacts
from pistage.git.personal import run_git_in_tree
from pistage.wire import Assign


class WorkingTreeSource:
    """See `CheckoutSource`: the files below `top` that are tracked, and the others that are not ignored."""

    def __init__(self, top: Path, *, timeout_s: float) -> None:
        self._top = top
        self._timeout_s = timeout_s

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        if git.commit and not is_commit_name(git.commit):
            raise refusal("that is not the name of a commit")
        waiting = [(CheckoutPlace(branch=git.branch), git.commit)]
        for place, commit in waiting:  # which grow by their submodules
            tree = _Tree(self._top / place.prefix, self._timeout_s)
            listed = await tree.git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
            paths = sorted({path for path in os.fsdecode(listed).split("\0") if path and not path.endswith("/")})
            directories = await run_in_thread(_add_files, files, tree.top, place.prefix, paths)
            scratch = Path(tempfile.mkdtemp(dir=files.scratch))
            history = await tree.write_history(commit, checkout.depth, scratch) if commit else History(commit="")
            await run_in_thread(add_history, files, history, scratch, place, {})
            for path in directories if checkout.has_submodules else ():
                if (tree.top / path / ".git").exists():
                    head = await _Tree(tree.top / path, self._timeout_s).git("rev-parse", "HEAD")
                    waiting.append((CheckoutPlace(prefix=f"{place.prefix}{path}/"), head.decode().strip()))


class _Tree:
    """One repository with its files."""

    def __init__(self, top: Path, timeout_s: float) -> None:
        self.top = top
        self._timeout_s = timeout_s
        self._variables: dict[str, str] = {}

    async def git(self, *words: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
        every = {**self._variables, **(variables or {})}
        return await run_git_in_tree(self.top, *words, variables=every, stdin=stdin, timeout_s=self._timeout_s)

    async def write_history(self, commit: str, depth: int, scratch: Path) -> History:
        """Write as much of the history as the repository has into `scratch`."""
        objects, shallow = await self._path_of("objects"), await self._path_of("shallow")
        history = await history_of(self.git, commit, depth, cut_commits(shallow), (BRANCHES, TAGS, "refs/remotes/"))
        # Git makes the draft of a pack among the objects, so it is given others, with the real ones behind them.
        (scratch / "objects" / "info").mkdir(parents=True)
        (scratch / "objects" / "info" / "alternates").write_bytes(os.fsencode(objects) + b"\n")
        self._variables["GIT_OBJECT_DIRECTORY"] = str(scratch / "objects")
        await write_history(self.git, history, scratch)
        return history

    async def _path_of(self, name: str) -> Path:
        said = await self.git("rev-parse", "--path-format=absolute", "--git-path", name)
        return Path(os.fsdecode(said.removesuffix(b"\n")))


def _add_files(files: CheckoutFiles, top: Path, prefix: str, paths: Sequence[str]) -> list[str]:
    """Add what is there of these paths, and return those that are directories."""
    directories = []
    for path in paths:
        if not _has_added_parents(files, top, prefix, path) or not os.path.lexists(top / path):
            continue
        mode = (top / path).lstat().st_mode
        if stat.S_ISLNK(mode):
            files.add_link(prefix + path, os.readlink(os.fsencode(top / path)))  # noqa: PTH115 - as it is written
        elif stat.S_ISREG(mode):
            files.add_file(prefix + path, top / path, is_executable=bool(mode & stat.S_IXUSR), may_change=True)
        elif stat.S_ISDIR(mode):
            files.add_directory(prefix + path)
            directories.append(path)
    return directories


def _has_added_parents(files: CheckoutFiles, top: Path, prefix: str, path: str) -> bool:
    """Add the directories above a path; false if one of them is none any more."""
    if not (parent := path.rpartition("/")[0]) or files.has_directory(prefix + parent):
        return True
    if not _has_added_parents(files, top, prefix, parent) or (top / parent).is_symlink() or not (top / parent).is_dir():
        return False
    files.add_directory(prefix + parent)
    return True

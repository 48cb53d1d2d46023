"""Checkouts of a local working tree, including uncommitted changes, for runs on the user's own machine.

Nothing is written to the working tree or its repository.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import (
    CheckoutRepository,
    History,
    add_history,
    history_of,
    is_commit_name,
    read_shallow_commits,
    write_history,
)
from pistage.agent.checkout.listing import EXECUTABLE, LINK, SUBMODULE, Submodule, colliding_paths, submodules_in
from pistage.agent.checkout.named_refs import NamedRefs
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.background import run_in_thread
from pistage.core.plans.git import BRANCHES, TAGS, Checkout, GitFacts
from pistage.core.repositories.submodule_urls import public_url, submodule_url
from pistage.git.user_git import run_git_in_tree
from pistage.git.working_files import TreeListing, list_tree, working_files
from pistage.value import replace
from pistage.wire import Assign

_NAMED_MAX: Final = 5


class WorkingTreeSource:
    """A `CheckoutSource` for the working tree at `top`: its tracked files, and untracked ones that are not ignored."""

    def __init__(self, top: Path, *, timeout_s: float) -> None:
        self._top = top
        self._timeout_s = timeout_s

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        if git.commit and not is_commit_name(git.commit):
            raise refusal("the commit id is not valid")
        waiting = [
            (CheckoutRepository(branch=git.branch, default_branch=git.default_branch), git.commit, checkout.depth)
        ]
        for place, commit, depth in waiting:  # submodules are appended during the loop
            tree = _Tree(self._top / place.prefix, self._timeout_s)
            submodules = await _add_repository(files, tree, place, commit, replace(checkout, depth=depth))
            for path, is_shallow in submodules.items():
                head = await _Tree(tree.top / path, self._timeout_s).git("rev-parse", "--revs-only", "HEAD")
                below = CheckoutRepository(prefix=f"{place.prefix}{path}/")
                waiting.append((below, head.decode().strip(), checkout.depth if is_shallow else 0))


async def _add_repository(
    files: CheckoutFiles, tree: _Tree, place: CheckoutRepository, commit: str, checkout: Checkout
) -> dict[str, bool]:
    """Add the working files of one local repository to the checkout, and build a `.git` directory.

    Return the repository's submodules, which the caller must add next. The result maps each submodule's path to whether
    the submodule is shallow.
    """
    listed = await list_tree(tree.git)
    copied = await run_in_thread(_add_files, files, tree.top, place.prefix, listed)
    scratch = Path(tempfile.mkdtemp(dir=files.scratch))
    history = await tree.write_history(commit, checkout.depth, scratch, listed, copied)
    sparse = listed.sparse - copied
    linked = {path for path, mode in listed.modes.items() if mode == SUBMODULE and checkout.has_submodules} - sparse
    there = {path for path in linked & copied if (tree.top / path / ".git").exists()}
    origin, named = public_url(await tree.setting("remote.origin.url")), await tree.submodules() if linked else []
    urls = {one.name: submodule_url(one.url, origin) or one.url for one in named if one.path in there}
    place = replace(place, url=origin, autocrlf=await tree.setting("core.autocrlf"))
    await run_in_thread(add_history, files, history, scratch, place, urls)
    pointers = await run_in_thread(files.add_lfs_objects, place.prefix, await tree.lfs_paths(scratch / "staged"))
    unfetched = linked.intersection(one.path for one in named) - there
    colliding = await run_in_thread(colliding_paths, tree.top, copied)
    for paths, what in (
        (colliding, "separate contents for names that this file system cannot tell apart: {}"),
        (sparse, "files that are outside the sparse checkout: {}"),
        (unfetched, "submodules that were not fetched: {}; run `git submodule update --init --recursive`"),
        (listed.nested, "nested repositories that are not submodules: {}"),
        (pointers if checkout.has_lfs else [], "the contents of LFS files: {}; run `git lfs pull`"),
        ([".git"] if history.is_short else [], "older commits, since {} is shallow; run `git fetch --unshallow`"),
    ):
        if paths:
            files.remarks.append(f"the checkout lacks {what.format(_some(place.prefix, sorted(paths)))}")
    return {path: any(one.is_shallow for one in named if one.path == path) for path in sorted(there)}


class _Tree:
    """Runs Git commands in one local repository and its working tree."""

    def __init__(self, top: Path, timeout_s: float) -> None:
        self.top = top
        self._timeout_s = timeout_s
        self._variables: dict[str, str] = {}
        self._settings: dict[str, str] = {}

    async def git(self, *words: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
        every = {**self._variables, **(variables or {})}
        return await run_git_in_tree(
            self.top, *words, variables=every, settings=self._settings, stdin=stdin, timeout_s=self._timeout_s
        )

    async def setting(self, name: str) -> str:
        return os.fsdecode(await self.git("config", "--default=", "--get", name)).strip()

    async def submodules(self) -> list[Submodule]:
        """Return the submodules listed in `.gitmodules`."""
        if not (self.top / ".gitmodules").is_file():
            return []
        return submodules_in(await self.git("config", "--no-includes", "--list", "-z", "--file=.gitmodules"))

    async def lfs_paths(self, index: Path) -> list[str]:
        """Return the paths in `index` that Git LFS manages."""
        variables = {"GIT_INDEX_FILE": str(index), "GIT_LITERAL_PATHSPECS": "0"}
        listed = await self.git("ls-files", "-z", "--", ":(attr:filter=lfs)", variables=variables)
        return os.fsdecode(listed).split("\0")[:-1]

    async def write_history(
        self, commit: str, depth: int, scratch: Path, listed: TreeListing, copied: AbstractSet[str]
    ) -> History:
        """Write the commits and the Git index for a checkout of this local repository into `scratch`.

        Up to `depth` levels of history are included, if the repository has them. The files in `copied` are staged in
        the index. Return a description of the included history.
        """
        objects, shallow, index = [await self._path_of(name) for name in ("objects", "shallow", "index")]
        history = await self._history(commit, depth, read_shallow_commits(shallow)) if commit else History(commit="")
        # Git and its filters write new objects and temporary packs to the scratch directory, and read the repository's
        # objects as alternates.
        (scratch / "objects" / "info").mkdir(parents=True)
        (scratch / "objects" / "info" / "alternates").write_bytes(os.fsencode(objects) + b"\n")
        self._variables["GIT_OBJECT_DIRECTORY"] = str(scratch / "objects")
        self._settings["lfs.storage"] = str(scratch / "lfs")
        if index.exists():  # keep the mtime, which lets Git skip unchanged files
            await run_in_thread(shutil.copy2, index, scratch / "staged")
        staging = {"GIT_INDEX_FILE": str(scratch / "staged")}
        for how, paths in (
            (("--no-assume-unchanged",), listed.assumed & copied),
            (("--no-skip-worktree",), listed.sparse & copied),
            (("--force-remove",), listed.modes.keys() - copied),
            (("--add", "--remove"), copied),  # a file may be deleted while it is being staged
        ):
            if named := b"".join(os.fsencode(path) + b"\0" for path in sorted(paths)):
                await self.git("update-index", *how, "-z", "--stdin", stdin=named, variables=staging)
        history = replace(history, staged=(await self.git("write-tree", variables=staging)).decode().strip())
        await write_history(self.git, history, scratch)
        return history

    async def _history(self, commit: str, depth: int, cut: frozenset[str]) -> History:
        history = await history_of(self.git, commit, depth, cut, (BRANCHES, TAGS, "refs/remotes/"))
        if not depth:
            return history
        refs = NamedRefs.of(await self.git("show-ref", "--head", "--tags", "--dereference"))
        return replace(history, refs=refs.within(history.commits))

    async def _path_of(self, name: str) -> Path:
        said = await self.git("rev-parse", "--path-format=absolute", "--git-path", name)
        return Path(os.fsdecode(said.removesuffix(b"\n")))


def _some(prefix: str, paths: Sequence[str]) -> str:
    more = len(paths) - _NAMED_MAX
    return ", ".join(display_path(prefix + path) for path in paths[:_NAMED_MAX]) + (
        f" and {more:,} more" if more > 0 else ""
    )


def _add_files(files: CheckoutFiles, top: Path, prefix: str, listed: TreeListing) -> set[str]:
    """Add the paths in `listed` from the local working tree at `top` to the checkout, under `prefix`.

    Paths that no longer exist are skipped. Return those that were added.
    """
    added = set()
    for path, mode, target in working_files(top, listed):
        files.add_parents(prefix + path)
        if mode == LINK:
            files.add_link(prefix + path, target)
        elif mode == SUBMODULE:
            files.add_directory(prefix + path)
        else:
            files.add_file(prefix + path, top / path, is_executable=mode == EXECUTABLE, may_change=True)
        added.add(path)
    return added

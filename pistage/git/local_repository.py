"""Reads a user's repository for a checkout of its working tree: the staged changes, the history and the submodules.

Local and remote runs share this code. Nothing is written to the working tree or its repository.

The argument `listed` is Git's view of the working tree. `listed.modes` maps each tracked path to its file mode, and
`listed.nested` has the nested repositories. Git ignores changes to the paths in `listed.sparse` and `listed.assumed`,
which have the flags skip-worktree and assume-unchanged.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from pistage.core.paths.display import display_path
from pistage.file_status import exists, is_file
from pistage.git.history import History, history_of, read_shallow_commits
from pistage.git.named_refs import NamedRefs
from pistage.git.submodules import Submodule, submodules_in
from pistage.git.user_git import run_git_in_tree
from pistage.git.working_files import SUBMODULE, TreeListing
from pistage.value import Frozen, replace

_NAMED_MAX: Final = 5  # paths that one warning lists by name
_NO_VALUE: Final = frozenset({"unspecified", "unset", "set"})  # `git check-attr` prints these if there is no value


class LocalSubmodules(Frozen):
    """The submodules of a local repository.

    `fetched` has the paths of the submodules that are cloned on this machine, and `declared` has their sections in
    `.gitmodules`. `unfetched` has the paths of the submodules that `.gitmodules` lists but that are not cloned.
    """

    fetched: tuple[str, ...] = ()
    unfetched: tuple[str, ...] = ()
    declared: tuple[Submodule, ...] = ()

    def is_shallow(self, path: str) -> bool:
        return any(one.is_shallow for one in self.declared if one.path == path)


class LocalRepository:
    """Runs Git commands in one local repository and its working tree."""

    def __init__(self, top: Path, timeout_s: float) -> None:
        self.top = top
        self._timeout_s = timeout_s
        self._variables: dict[str, str] = {}
        self._settings: dict[str, str] = {}

    async def git(self, *words: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
        """Run Git. After `stage`, it uses the index and the object directory of the scratch directory."""
        every = {**self._variables, **(variables or {})}
        return await run_git_in_tree(
            self.top, *words, variables=every, settings=self._settings, stdin=stdin, timeout_s=self._timeout_s
        )

    async def setting(self, name: str) -> str:
        return os.fsdecode(await self.git("config", "--default=", "--get", name)).strip()

    async def head(self) -> str:
        """Return the commit of HEAD, or "" before the first one."""
        return (await self.git("rev-parse", "--revs-only", "HEAD")).decode().strip()

    async def tags(self) -> NamedRefs:
        """Return all tags. The repository must have a commit."""
        return NamedRefs.of(await self.git("show-ref", "--head", "--tags", "--dereference"))

    async def history(self, commit: str, depth: int, places: Sequence[str]) -> History:
        """Select the history of `commit` as `git clone --depth` would, with the tags that point into it.

        A `depth` of 0 selects the full history, plus all refs that start with a prefix in `places`, such as
        `refs/tags/`. `commit` is "" if the repository has no commits yet.
        """
        if not commit:
            return History(commit="")
        shallow_commits = read_shallow_commits(await self._path_of("shallow"))  # where a shallow clone's history ends
        history = await history_of(self.git, commit, depth, shallow_commits, places)
        if not depth:
            return history
        return replace(history, refs=(await self.tags()).within(history.commits))

    async def submodules(self, listed: TreeListing, present: AbstractSet[str]) -> LocalSubmodules:
        """Find the submodules, apart from those outside a sparse checkout. `present` has the paths that exist."""
        outside_sparse_checkout = listed.sparse - present
        in_index = {path for path, mode in listed.modes.items() if mode == SUBMODULE} - outside_sparse_checkout
        fetched = {path for path in in_index & present if await self._is_repository(self.top / path)}
        declared = []
        if in_index and is_file(self.top / ".gitmodules"):
            declared = submodules_in(await self.git("config", "--no-includes", "--list", "-z", "--file=.gitmodules"))
        return LocalSubmodules(
            fetched=tuple(sorted(fetched)),
            unfetched=tuple(in_index.intersection(one.path for one in declared) - fetched),
            declared=tuple(one for one in declared if one.path in fetched),
        )

    async def stage(
        self,
        scratch: Path,
        listed: TreeListing,
        present: AbstractSet[str],
        *,
        unread: AbstractSet[str] = frozenset(),
        writes_blobs: bool = True,
    ) -> None:
        """Stage exactly the paths in `present`, in a copy of the index in the empty directory `scratch`.

        The files in `unread` are not read from disk, so they keep the content that the user's index has for them. If
        `writes_blobs` is false, the index gets the files' object ids, but their contents are not stored.
        """
        objects = await self._path_of("objects")
        index = await self._path_of("index")
        # Git and its filters write new objects and temporary packs to the scratch directory, and read the repository's
        # objects as alternates.
        (scratch / "objects" / "info").mkdir(parents=True)
        (scratch / "objects" / "info" / "alternates").write_bytes(os.fsencode(objects) + b"\n")
        self._variables["GIT_OBJECT_DIRECTORY"] = str(scratch / "objects")
        self._variables["GIT_INDEX_FILE"] = str(scratch / "staged")
        self._settings["lfs.storage"] = str(scratch / "lfs")
        if exists(index):  # keep the mtime, which lets Git skip unchanged files
            await asyncio.to_thread(shutil.copy2, index, scratch / "staged")
        # Clear the two flags that make Git ignore changes to a file, then drop the missing files and add the others.
        await self.update_index(listed.assumed & present, "--no-assume-unchanged")
        await self.update_index(listed.sparse & present, "--no-skip-worktree")
        await self.update_index(listed.modes.keys() - present, "--force-remove")
        only_ids = () if writes_blobs else ("--info-only",)
        await self.update_index(present - unread, "--add", "--remove", *only_ids)  # a file may be deleted meanwhile

    async def update_index(self, paths: Iterable[str], *options: str) -> None:
        """Run `git update-index` for `paths`, in the index of `stage`."""
        assert "GIT_INDEX_FILE" in self._variables, "the user's own index must not change"
        if named := _as_input(sorted(paths)):
            await self.git("update-index", *options, "-z", "--stdin", stdin=named)

    async def paths_with(self, attribute: str) -> list[str]:
        """Return the staged paths that have a Git attribute, such as `filter=lfs`."""
        listed = await self.git(
            "ls-files", "-z", "--", f":(attr:{attribute})", variables={"GIT_LITERAL_PATHSPECS": "0"}
        )
        return os.fsdecode(listed).split("\0")[:-1]

    async def filters_of(self, paths: Iterable[str]) -> dict[str, str]:
        """Return the name of the filter for each of `paths` that has one in Git's attributes."""
        fields = os.fsdecode(await self.git("check-attr", "-z", "--stdin", "filter", stdin=_as_input(paths)))
        values = fields.split("\0")[:-1]  # three for each file: its path, the attribute's name, and its value
        file_paths = values[::3]
        filter_names = values[2::3]
        return {path: name for path, name in zip(file_paths, filter_names, strict=True) if name not in _NO_VALUE}

    async def write_unfiltered(self, paths: Iterable[str], directory: Path, filters: Iterable[str]) -> None:
        """Write staged files into `directory`, as a clone on Linux would, but without these `filters`."""
        settings = self._settings | {"core.autocrlf": "false", "core.eol": "lf", "core.longPaths": "true"}
        for name in filters:
            settings |= {f"filter.{name}.smudge": "", f"filter.{name}.process": "", f"filter.{name}.required": "false"}
        await run_git_in_tree(
            self.top,
            *("checkout-index", "--force", f"--prefix={directory.as_posix()}/", "-z", "--stdin"),
            variables=self._variables,
            settings=settings,
            stdin=_as_input(paths),
            timeout_s=self._timeout_s,
        )

    async def _is_repository(self, directory: Path) -> bool:
        if os.path.islink(directory) or not exists(directory / ".git"):  # noqa: ASYNC240, PTH114 - one quick call
            return False
        if is_file(directory / ".git"):
            return True
        # If `.git` is empty or damaged, Git uses the enclosing repository, and prints the directory's path within it.
        prefix = await LocalRepository(directory, self._timeout_s).git("rev-parse", "--show-prefix")
        return not prefix.strip()

    async def _path_of(self, name: str) -> Path:
        printed = await self.git("rev-parse", "--path-format=absolute", "--git-path", name)
        return Path(os.fsdecode(printed.removesuffix(b"\n")))


def describe_gaps(
    prefix: str,
    listed: TreeListing,
    present: AbstractSet[str],
    *,
    colliding: Collection[str],
    unfetched: Collection[str],
    pointers: Collection[str],
    is_short: bool,
    overlooked: Collection[str] = (),
) -> list[str]:
    """Return warnings about what a checkout of the repository at `prefix` lacks, compared with a clone.

    `present` has the paths that exist on disk, and `is_short` says that the local repository lacks requested commits.
    The other keyword arguments each list the paths with one kind of gap, which the message next to it describes.
    """
    gaps = (
        (colliding, "separate contents for names that this file system cannot tell apart: {}"),
        (listed.sparse - present, "files that are outside the sparse checkout: {}"),
        (unfetched, "submodules that were not fetched: {}; run `git submodule update --init --recursive`"),
        (listed.nested, "nested repositories that are not submodules: {}"),
        (overlooked, "edits to files with Git's flag assume-unchanged or skip-worktree: {}"),
        (pointers, "the contents of LFS files: {}; run `git lfs pull`"),
        ([".git"] if is_short else [], "older commits, since {} is shallow; run `git fetch --unshallow`"),
    )
    return [f"the checkout lacks {what.format(_list_paths(prefix, sorted(paths)))}" for paths, what in gaps if paths]


def _as_input(paths: Iterable[str]) -> bytes:
    return b"".join(os.fsencode(path) + b"\0" for path in paths)


def _list_paths(prefix: str, paths: Sequence[str]) -> str:
    named = ", ".join(display_path(prefix + path) for path in paths[:_NAMED_MAX])
    more = len(paths) - _NAMED_MAX
    return f"{named} and {more:,} more" if more > 0 else named

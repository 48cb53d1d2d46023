"""Reads a user's repository for a checkout of its working tree: the staged changes, the history and the submodules.

Local and remote runs share this code. Nothing is written to the working tree or its repository.

The argument `listed` is Git's view of the working tree. `listed.modes` maps each tracked path to its file mode, and
`listed.nested` has the nested repositories. Git ignores changes to the paths in `listed.sparse` and `listed.assumed`,
which have the flags skip-worktree and assume-unchanged.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from pistage.core.paths.display import display_path
from pistage.file_status import exists, is_file
from pistage.git.history import History, as_lines, history_of, read_shallow_commits
from pistage.git.named_refs import NamedRefs
from pistage.git.submodules import Submodule, submodules_in
from pistage.git.user_git import run_git_in_tree
from pistage.git.working_files import LINK, SUBMODULE, TreeListing, WorkingFile, absent_files, flagged_files
from pistage.value import Frozen, replace

_NAMED_MAX: Final = 5  # paths that one warning lists by name
_NO_VALUE: Final = frozenset({"unspecified", "unset", "set"})  # `git check-attr` prints these if there is no value
#: A row of `git ls-files --eol` for a file with LF in the index and CRLF on disk. The group is its path.
_ADDED_CR: Final = re.compile(r"i/lf +w/(?:crlf|mixed) [^\t]*\t(.+)", re.DOTALL)

_KEPT_HEADERS: Final = (b"author ", b"committer ", b"encoding ")
#: A first commit has no parent to take these from. Its time is fixed, so that equal files give an equal id.
_FIRST_COMMIT: Final = b"""\
author Pistage <pistage@localhost> 1000000000 +0000
committer Pistage <pistage@localhost> 1000000000 +0000

Uncommitted files
"""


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


class StagedTree(Frozen):
    """What `LocalRepository.stage_tree` has staged besides the files on disk.

    `absent` has the files that are outside a sparse checkout, and `flagged` those on disk whose edits Git overlooks.
    Both keep the content that the user's index has for them.
    """

    absent: tuple[WorkingFile, ...]
    flagged: frozenset[str]


class LocalRepository:
    """Runs Git commands in one local repository and its working tree."""

    def __init__(self, top: Path, timeout_s: float) -> None:
        self.top = top
        self._timeout_s = timeout_s
        self._variables: dict[str, str] = {}
        self._settings: dict[str, str] = {}

    async def git(self, *words: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
        """Run Git. After `stage_tree`, it uses the index and the object directory of the scratch directory."""
        every = {**self._variables, **(variables or {})}
        return await run_git_in_tree(
            self.top, *words, variables=every, settings=self._settings, stdin=stdin, timeout_s=self._timeout_s
        )

    async def setting(self, name: str) -> str:
        return os.fsdecode(await self.git("config", "--default=", "--get", name)).strip()

    async def head(self) -> str:
        """Return the commit of HEAD, or "" before the first one."""
        return (await self.git("rev-parse", "--revs-only", "HEAD")).decode().strip()

    async def parents(self, head: str) -> list[str]:
        """Return the parents that a commit on top of `head` would have, which are several during a merge."""
        merging = await self._path_of("MERGE_HEAD")
        merged = (await asyncio.to_thread(merging.read_text, "ascii")).split() if exists(merging) else []
        return list(dict.fromkeys([head, *merged])) if head else []

    async def tags(self) -> NamedRefs:
        """Return all tags, or none before the first commit, when Git would fail to find any ref."""
        return NamedRefs.of(
            await self.git("show-ref", "--head", "--tags", "--dereference") if await self.head() else b""
        )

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
        """Find the submodules. `present` has the paths that exist."""
        in_index = {path for path, mode in listed.modes.items() if mode == SUBMODULE}
        fetched = {path for path in in_index & present if await self._is_repository(self.top / path)}
        declared = []
        if in_index and is_file(self.top / ".gitmodules"):
            declared = submodules_in(await self.git("config", "--no-includes", "--list", "-z", "--file=.gitmodules"))
        return LocalSubmodules(
            fetched=tuple(sorted(fetched)),
            unfetched=tuple(in_index.intersection(one.path for one in declared) - fetched),
            declared=tuple(one for one in declared if one.path in fetched),
        )

    async def stage_tree(
        self, scratch: Path, listed: TreeListing, present: Collection[WorkingFile], *, writes_blobs: bool = True
    ) -> StagedTree:
        """Stage what `git add -A` would, in a copy of the index in the empty directory `scratch`.

        `present` has the entries on disk. If `writes_blobs` is false, the index gets the files' object ids, but their
        contents are not stored.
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
        on_disk = {one.path for one in present}
        staged = StagedTree(absent=tuple(absent_files(listed, on_disk)), flagged=flagged_files(listed, present))
        kept = on_disk | {one.path for one in staged.absent}
        # Clear the two flags that make Git ignore a file, then drop the deleted files and add the others.
        await self.update_index(listed.assumed & kept, "--no-assume-unchanged")
        await self.update_index(listed.sparse & kept, "--no-skip-worktree")
        await self.update_index(listed.modes.keys() - kept, "--force-remove")
        only_ids = () if writes_blobs else ("--info-only",)
        # `--remove` is for a file that is deleted meanwhile.
        await self.update_index(on_disk - staged.flagged, "--add", "--remove", *only_ids)
        return staged

    async def update_index(self, paths: Iterable[str], *options: str) -> None:
        """Run `git update-index` for `paths`, in the index of `stage_tree`."""
        assert "GIT_INDEX_FILE" in self._variables, "the user's own index must not change"
        if named := _as_input(sorted(paths)):
            await self.git("update-index", *options, "-z", "--stdin", stdin=named)

    async def commit(self, tree: str, head: str) -> str:
        """Return the commit that `git commit` would leave at HEAD, given the staged `tree` and the commit `head`.

        A new commit is stored in the scratch directory. It has the author, time and message of `head`, so its id
        depends only on the files, and the command and each of its tasks arrive at the same one.
        """
        assert "GIT_OBJECT_DIRECTORY" in self._variables, "the user's own repository must not change"
        parents = await self.parents(head)
        rest = _FIRST_COMMIT
        if head:
            headers, _, message = (await self.git("cat-file", "commit", head)).partition(b"\n\n")
            if parents == [head] and headers.startswith(f"tree {tree}\n".encode()):
                return head
            kept = [line for line in headers.split(b"\n") if line.startswith(_KEPT_HEADERS)]
            rest = b"\n".join([*kept, b"", message])
        content = as_lines([f"tree {tree}", *(f"parent {one}" for one in parents)]) + rest
        written = await self.git("hash-object", "-w", "-t", "commit", "--literally", "--stdin", stdin=content)
        return written.decode().strip()

    async def edited(self, staged: StagedTree) -> frozenset[str]:
        """Return the files that have edits which Git overlooks."""
        if not staged.flagged:
            return frozenset()
        return staged.flagged.intersection(os.fsdecode(await self.git("ls-files", "-z", "--modified")).split("\0"))

    async def with_added_cr(self) -> set[str]:
        """Return the staged files whose CRLF line endings come from the user's settings, so that a clone lacks them.

        Files with a filter are left out, because `write_unfiltered` would not give their content.
        """
        # Git reads every file and its blob to answer, so it is asked only if a setting converts line endings.
        if await self.setting("core.autocrlf") in {"", "false"} and await self.setting("core.eol") != "crlf":
            return set()
        rows = os.fsdecode(await self.git("ls-files", "-z", "--eol")).split("\0")
        paths = {found[1] for row in rows if (found := _ADDED_CR.fullmatch(row))}
        return paths - (await self.filters_of(paths)).keys()

    async def restore(self, paths: Collection[str], listed: TreeListing, directory: Path) -> list[WorkingFile]:
        """Write the staged versions of `paths` into `directory`, as a clone would have them, and return their entries.

        Only regular files are written. The entry of a link has its target.
        """
        regular = [path for path in paths if listed.modes[path] not in {LINK, SUBMODULE}]
        if regular:
            await self.write_unfiltered(regular, directory, set((await self.filters_of(regular)).values()))
        return [await self.with_target(WorkingFile(path, listed.modes[path])) for path in sorted(paths)]

    async def with_target(self, entry: WorkingFile) -> WorkingFile:
        """Return `entry`, with the staged target if it is a link."""
        if entry.mode != LINK:
            return entry
        return entry._replace(target=await self.git("cat-file", "blob", f":0:{entry.path}"))

    async def fetch_files_of_head(self, scratch: Path) -> None:
        """Fetch the files that a partial clone lacks, all at once. A checkout would fetch them one by one."""
        words = ("rev-list", "--objects", "--no-object-names", "--missing=print", "--no-walk", "--ignore-missing")
        listed = (await self.git(*words, "HEAD", "--")).decode().split()
        if missing := [name[1:] for name in listed if name.startswith("?")]:
            await self.git("pack-objects", "--quiet", "--window=0", f"{scratch}/fetched", stdin=as_lines(missing))

    async def paths_with(self, attribute: str) -> list[str]:
        """Return the staged paths that have a Git attribute, such as `filter=lfs`."""
        listed = await self.git(
            "ls-files", "-z", "--", f":(attr:{attribute})", variables={"GIT_LITERAL_PATHSPECS": "0"}
        )
        return os.fsdecode(listed).split("\0")[:-1]

    async def filters_of(self, paths: Iterable[str]) -> dict[str, str]:
        """Return the name of the filter for each of `paths` that has one in Git's attributes."""
        return await self.values_of("filter", paths)

    async def values_of(self, attribute: str, paths: Iterable[str]) -> dict[str, str]:
        """Return the value of a Git attribute for each of `paths` that has one."""
        fields = os.fsdecode(await self.git("check-attr", "-z", "--stdin", attribute, stdin=_as_input(paths)))
        values = fields.split("\0")[:-1]  # three for each file: its path, the attribute's name, and its value
        return {path: value for path, value in zip(values[::3], values[2::3], strict=True) if value not in _NO_VALUE}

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
    *,
    colliding: Collection[str],
    unfetched: Collection[str],
    pointers: Collection[str],
    is_short: bool,
    overlooked: Collection[str] = (),
) -> list[str]:
    """Return warnings about what a checkout of the repository at `prefix` lacks, compared with a clone.

    `is_short` says that the local repository lacks requested commits. The other keyword arguments each list the paths
    with one kind of gap, which the message next to it describes.
    """
    gaps = (
        (colliding, "separate contents for names that this file system cannot tell apart: {}"),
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

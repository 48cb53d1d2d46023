"""Resolves symbolic links in the path patterns with which a task selects files.

If a pattern names a link, or has one among its parent directories, the link's target is used, as it would be in a
step's shell. Links that are merely inside a matched directory remain links.

An "alias" is a requested path that passes through a link, and its "target" is where it leads. For example, if `dist`
links to `build/out`, the alias `dist/app` has the target `build/out/app`. Callers name aliases, and the files are
read or written at the targets.
"""

from __future__ import annotations

import glob
import posixpath
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, refuse_too_many
from pistage.agent.runtimes.common.file_trees import (
    ContentChunk,
    Contents,
    FileTree,
    FoundFiles,
    display_path,
    path_sort_key,
)
from pistage.background import run_in_thread
from pistage.core.paths.selection import Selection, leaves
from pistage.core.plans.plan import FailureClass
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

_LINKS_IN_A_ROW_MAX: Final = 16


class LinkedTree:
    """Wraps a `FileTree`, which never follows symbolic links, so that links in explicitly requested paths are followed.

    Paths are requested through `find` or `follow`. Links that point outside the tree are still never followed.
    """

    def __init__(self, tree: FileTree) -> None:
        self._tree = tree
        self._targets: dict[str, str] = {}  # by alias, from the latest call of `follow`
        self.names = tree.names
        self.keeps_files = tree.keeps_files

    async def home(self) -> str:
        return await self._tree.home()

    async def fingerprint(self, selection: Selection) -> str:
        """Return the fingerprint of the wrapped tree, in which a requested link counts as a link."""
        return await self._tree.fingerprint(selection)

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        return await self._tree.look_at(paths)

    async def follow(self, paths: Iterable[str]) -> None:
        """Resolve the symbolic links along each of `paths`, and remember where each path leads.

        Subsequent reads and writes under those paths then go to the links' targets.
        """
        # Maps each unresolved path to where its links have led so far. Each round follows one more link of each path.
        unresolved = {path: path for path in paths if path}
        self._targets = {}
        for _ in range(_LINKS_IN_A_ROW_MAX):
            if not unresolved:
                return
            unresolved = await self._follow_next_links(unresolved)
        if unresolved:
            raise ExecutionError(FailureClass.FAILURE, f"{display_path(min(unresolved))} is a symbolic link loop")

    def real_path(self, path: str) -> str:
        """Return where `path` leads, given the symbolic links that were last followed."""
        alias = self._alias_containing(path)
        return path if alias is None else _rebased(path, alias, self._targets[alias])

    async def _follow_next_links(self, unresolved: dict[str, str]) -> dict[str, str]:
        """Follow the first link in each `unresolved` path, and return the paths that need another round.

        For example, if `dist` links to `build/out`, {"dist/app": "dist/app"} becomes {"dist/app": "build/out/app"}.
        If the next round finds no link in `build/out/app`, it records that path in `_targets`.
        """
        prefixes = {prefix for partial_target in unresolved.values() for prefix in way_to(partial_target)}
        entries = await self._tree.look_at(sorted(prefixes))
        links = {entry.path: entry for entry in entries if entry.kind is FileKind.LINK}
        still_unresolved = {}
        for path, partial_target in unresolved.items():
            first_link = next((links[prefix] for prefix in way_to(partial_target) if prefix in links), None)
            if first_link is None:
                if partial_target != path:
                    self._targets[path] = partial_target
                continue
            destination = self._destination_of(first_link)
            if destination is not None:  # a path that leads out of the tree stays as it is
                still_unresolved[path] = (destination + partial_target.removeprefix(first_link.path)).strip("/")
        return still_unresolved

    def _destination_of(self, link: BundleEntry) -> str | None:
        """Return the path that a link points to: "" for the tree's root, or None if it is outside the tree."""
        if link.target.startswith("/"):  # `names` has the absolute paths of the tree's root
            candidates = [posixpath.relpath(link.target, name) for name in self.names]
        else:
            candidates = [posixpath.normpath(posixpath.join(posixpath.dirname(link.path), link.target))]
        for path in candidates:
            if not leaves(path):
                return "" if path == "." else path
        return None

    async def find(self, selection: Selection) -> FoundFiles:
        """List the matching entries. What is behind a followed link is listed under the link's path.

        For example, if `dist` links to `build/out`, the pattern `dist` finds `build/out/app` as `dist/app`.
        """
        found = await self._tree.find(selection)
        await self.follow(await run_in_thread(_possible_links, selection, found.entries))
        if not self._targets:
            return found
        entries = [entry for entry in found.entries if self._alias_containing(entry.path) is None]
        for alias, target in self._targets.items():
            entries += await self._find_in_alias(selection, alias, target)
        refuse_too_many(len(entries))
        return FoundFiles(entries=sorted(entries, key=lambda entry: path_sort_key(entry.path)), others=found.others)

    async def _find_in_alias(self, selection: Selection, alias: str, target: str) -> list[BundleEntry]:
        """List the matching entries in `target`, with their paths rewritten to start with `alias`.

        Entries below a longer alias are left out, because the call for that alias lists them.
        """
        in_target = await self._tree.find(Selection([glob.escape(target)]))
        renamed = (replace(entry, path=_rebased(entry.path, target, alias)) for entry in in_target.entries)
        return [
            entry for entry in renamed if selection.takes(entry.path) and self._alias_containing(entry.path) == alias
        ]

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        return self._tree.read(self._with_real_paths(files), lengths)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        await self._tree.write([entry for entry in self._with_real_paths(entries) if entry.path], contents)

    def _with_real_paths(self, entries: Sequence[BundleEntry]) -> Sequence[BundleEntry]:
        if not self._targets:
            return entries
        return [replace(entry, path=self.real_path(entry.path)) for entry in entries]

    def _alias_containing(self, path: str) -> str | None:
        """Return the longest alias that is `path` or one of its parent directories, or None."""
        return max((part for part in way_to(path) if part in self._targets), default=None)


def named_by(selection: Selection) -> set[str]:
    """Return the paths that file patterns name explicitly, so that symbolic links there can be followed.

    For each pattern in `selection`, the result has the part before the first wildcard, such as `a/b` for `a/b/*.txt`. A
    parent directory, such as `a`, is included too if the patterns select that directory.
    """
    named = set[str]()
    for start in selection.starts:
        named.update(part for part in way_to(start) if part == start or selection.takes(part))
    return named


def _possible_links(selection: Selection, found: Sequence[BundleEntry]) -> list[str]:
    """Return the paths that `selection` names explicitly and that may be links, judging by the entries `found`."""
    return [path for path in named_by(selection) if not _is_ordinary_path(path, found)]


def _is_ordinary_path(path: str, found: Sequence[BundleEntry]) -> bool:
    """Return whether `found` has a file or directory at or below `path`, which proves that `path` is not a link."""
    return any(entry.kind is not FileKind.LINK and f"{entry.path}/".startswith(f"{path}/") for entry in found)


def way_to(path: str) -> Iterator[str]:
    """Yield each prefix of `path`, shortest first: for `a/b/c`, these are `a`, `a/b` and `a/b/c`."""
    at = -1
    while (at := path.find("/", at + 1)) >= 0:
        yield path[:at]
    yield path


def _rebased(path: str, old: str, new: str) -> str:
    """Return `path` with its leading directory `old` replaced by `new`. Either can be "", the tree's root."""
    rest = path[len(old) :].lstrip("/")
    return f"{new}/{rest}".strip("/")

"""Resolves symbolic links in the path patterns with which a task selects files.

If a pattern names a link, or has one among its parent directories, the link's target is used, as it would be in a
step's shell. Links that are merely inside a matched directory remain links.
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
        self._targets: dict[str, str] = {}  # resolved targets, keyed by the original path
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
        waiting = {path: path for path in paths if path}
        self._targets = {}
        for _ in range(_LINKS_IN_A_ROW_MAX):
            if not waiting:
                return
            waiting = await self._follow_next_links(waiting)
        if waiting:
            raise ExecutionError(FailureClass.FAILURE, f"{display_path(min(waiting))} is a symbolic link loop")

    def real_path(self, path: str) -> str:
        """Return where `path` leads, given the symbolic links that were last followed."""
        root = self._followed(path)
        return path if root is None else _moved(path, root, self._targets[root])

    async def _follow_next_links(self, waiting: dict[str, str]) -> dict[str, str]:
        """Follow the first link in each `waiting` path, and return the paths that need another round.

        For example, if `dist` links to `build/out`, {"dist/app": "dist/app"} becomes {"dist/app": "build/out/app"}.
        If the next round finds no link in `build/out/app`, it records that path in `_targets`.
        """
        prefixes = {prefix for reached in waiting.values() for prefix in way_to(reached)}
        seen = await self._tree.look_at(sorted(prefixes))
        links = {entry.path: entry for entry in seen if entry.kind is FileKind.LINK}
        still_waiting = {}
        for path, reached in waiting.items():
            first_link = next((links[prefix] for prefix in way_to(reached) if prefix in links), None)
            if first_link is None:
                if reached != path:
                    self._targets[path] = reached
                continue
            target = self._target_of(first_link)
            if target is not None:  # a path that leads out of the tree stays as it is
                still_waiting[path] = (target + reached.removeprefix(first_link.path)).strip("/")
        return still_waiting

    def _target_of(self, link: BundleEntry) -> str | None:
        """Return the path that a link points to: "" for the tree's root, or None if it is outside the tree."""
        if link.target.startswith("/"):
            inner = [posixpath.relpath(link.target, name) for name in self.names]
        else:
            inner = [posixpath.normpath(posixpath.join(posixpath.dirname(link.path), link.target))]
        for path in inner:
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
        entries = [entry for entry in found.entries if self._followed(entry.path) is None]
        for root, target in self._targets.items():
            entries += await self._find_behind_link(selection, root, target)
        refuse_too_many(len(entries))
        return FoundFiles(entries=sorted(entries, key=lambda entry: path_sort_key(entry.path)), others=found.others)

    async def _find_behind_link(self, selection: Selection, root: str, target: str) -> list[BundleEntry]:
        """List the matching entries in `target`, under the path `root` that leads there.

        Entries below a deeper followed link are left out, because the call for that link lists them.
        """
        in_target = await self._tree.find(Selection([glob.escape(target)]))
        renamed = (replace(entry, path=_moved(entry.path, target, root)) for entry in in_target.entries)
        return [entry for entry in renamed if selection.takes(entry.path) and self._followed(entry.path) == root]

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        return self._tree.read(self._with_real_paths(files), lengths)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        await self._tree.write([entry for entry in self._with_real_paths(entries) if entry.path], contents)

    def _with_real_paths(self, entries: Sequence[BundleEntry]) -> Sequence[BundleEntry]:
        return [replace(entry, path=self.real_path(entry.path)) for entry in entries] if self._targets else entries

    def _followed(self, path: str) -> str | None:
        """Return the longest prefix of `path` that is known to resolve elsewhere through a symlink, or None.

        Only the links that earlier calls to `follow` resolved are known.
        """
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
    return [root for root in named_by(selection) if not _is_ordinary_path(root, found)]


def _is_ordinary_path(root: str, found: Sequence[BundleEntry]) -> bool:
    """Return whether `found` has a file or directory at or below `root`, which proves that `root` is not a link."""
    return any(one.kind is not FileKind.LINK and f"{one.path}/".startswith(f"{root}/") for one in found)


def way_to(path: str) -> Iterator[str]:
    """Yield each prefix of `path`, shortest first: for `a/b/c`, these are `a`, `a/b` and `a/b/c`."""
    at = -1
    while (at := path.find("/", at + 1)) >= 0:
        yield path[:at]
    yield path


def _moved(path: str, old: str, new: str) -> str:
    """Return `path` with its leading directory `old` replaced by `new`. Either can be "", the tree's root."""
    rest = path[len(old) :].lstrip("/")
    return f"{new}/{rest}".strip("/")

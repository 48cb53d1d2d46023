"""The modes of artifacts in a workspace that several users write to."""

from __future__ import annotations

import posixpath
import stat
import time
from collections.abc import Sequence
from typing import Final

from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.agent.runtimes.common.linked_paths import way_to
from pistage.background import run_in_thread
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

OPEN_DIRECTORY_MODE: Final = 0o777
_WRITABLE: Final = stat.S_IWGRP | stat.S_IWOTH


def opened(entries: Sequence[BundleEntry]) -> list[BundleEntry]:
    """Let all users write the files and directories that all may read, except those in a private directory."""
    private = {one.path for one in entries if one.kind is FileKind.DIRECTORY and not one.mode & stat.S_IXOTH}
    changed = []
    for entry in entries:
        is_hidden = bool(private) and any(prefix in private for prefix in way_to(entry.path))
        is_public = entry.mode & stat.S_IROTH and not is_hidden
        changed.append(replace(entry, mode=entry.mode | _WRITABLE) if is_public else entry)
    return changed


def closed(entry: BundleEntry) -> BundleEntry:
    """Return an entry without write permission for the group and others, to store in an artifact.

    The agent may have added those permissions only to let steps with different users write to the workspace.
    """
    return entry if entry.kind is FileKind.LINK else replace(entry, mode=entry.mode & ~_WRITABLE)


def implied_directories(paths: set[str]) -> set[str]:
    """Return the directories above `paths` that are not among them."""
    parents = {posixpath.dirname(path) for path in paths} - {""}
    return {part for parent in parents for part in way_to(parent)} - paths


async def open_parents(tree: FileTree, entries: Sequence[BundleEntry]) -> list[BundleEntry]:
    """Return the directories that writing `entries` would add to `tree`, as entries that all users can write."""
    implied = sorted(await run_in_thread(implied_directories, {entry.path for entry in entries}))
    found = {one.path: one.kind for one in await tree.look_at(implied)}
    non_directories = {path for path, kind in found.items() if kind is not FileKind.DIRECTORY}
    return [
        BundleEntry(path=path, kind=FileKind.DIRECTORY, mode=OPEN_DIRECTORY_MODE, mtime_ns=time.time_ns())
        for path in implied
        if path not in found and non_directories.isdisjoint(way_to(path))  # missing, and not below a file or a link
    ]

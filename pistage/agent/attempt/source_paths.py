"""Searches the workspace for the files that reports and annotations name."""

from __future__ import annotations

import asyncio
import glob
import posixpath
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.core.paths.selection import Selection
from pistage.core.reports.source_paths import SourcePaths, ToolPath
from pistage.wire.bundles import FileKind

SEARCH_S: Final = 10.0  # time limit for a search of the workspace, which delays the attempt's result
_NOT_SOURCES: Final = ("**/.git", "**/node_modules", "**/site-packages")


def patterns_for(paths: Iterable[ToolPath]) -> set[str]:
    """Return a few patterns that match every file which the relative `paths` may mean.

    There is one pattern for each extension: `src/a.py` gives `**/*.py`. Without an extension, the whole name is used:
    `Makefile` gives `**/*Makefile`.
    """
    names = (posixpath.basename(one.path) for one in paths if not one.path.startswith("/"))
    return {f"**/*{glob.escape(posixpath.splitext(name)[1] or name)}" for name in names}


async def search_sources(
    executor: Executor, patterns: Collection[str] = (), workdirs: Iterable[str] = ()
) -> SourcePaths | None:
    """Return a resolver for the workspace's files that match `patterns`, or None if the search fails."""
    with suppress(ExecutionError, TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            tree = await executor.workspace()
            entries = (await tree.find(Selection(patterns, _NOT_SOURCES))).entries if patterns else ()
            files = (entry.path for entry in entries if entry.kind is FileKind.FILE)
            workspace_roots = sorted(tree.names, key=len, reverse=True)  # the absolute paths at which steps see it
            return await asyncio.to_thread(SourcePaths, workspace_roots, workdirs, files)
    return None

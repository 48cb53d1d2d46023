"""Stores and restores the caches of installed `tools`.

An "environment" is a directory into which tools were installed. There are two kinds of caches:

- The cache of an environment holds that directory's files.
- The cache of a tool's `ToolFacts` holds one small JSON file. The facts, such as whether the tool is a library, decide
  whether the tool gets an environment of its own.

A cache is looked up by its `files_hash`. The lookup yields a "bundle", the name under which the masters store the
cache's files. `FileTransfers.put` downloads a bundle into a file tree, and `send` uploads one. Transfers use
`is_kept=True`, so that the data is also cached on the agent's disk.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from pistage.agent.attempt.mounted_tools import MountedTools
from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import Contents, FileTree, ReadableFiles
from pistage.agent.tools.installation import ToolInstallation
from pistage.agent.tools.layout import ToolEnvironment
from pistage.agent.tools.records import ToolFacts
from pistage.core import limits
from pistage.core.attempt_events import AttemptEvent, CacheStored
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.tools import TOOLS_KEY
from pistage.wire import now_ms
from pistage.wire.bundles import BundleEntry
from pistage.wire.stored_files import CacheRequest, UploadRequest

_FACTS_BYTES_MAX: Final = 256 * limits.KIB
_NO_BUNDLE: Final = ""


class ToolCaches:
    """Finds, restores and stores the caches of one attempt's tools. A cache is named by its `files_hash`."""

    def __init__(
        self,
        entry: JournalEntry,
        transfers: FileTransfers,
        remarks: AttemptWarnings,
        mounted: MountedTools,
        report: Callable[[AttemptEvent], Awaitable[None]],
    ) -> None:
        self._transfers = transfers
        self._warnings = remarks
        self._mounted = mounted
        self._report = report
        self._attempt_fields: dict[str, Any] = {"attempt_id": entry.attempt_id, "fence": entry.assign.fence}
        # A task with `keeps_cached_tools` leaves the caches as they are: it may read them, but not change them.
        self._may_store = not entry.assign.task.keeps_cached_tools

    async def find(self, files_hash: str) -> str:
        """Return a cache's bundle, or "" if there is no such cache.

        An outage raises an error. Treating it as a miss would install the tools again, possibly in other versions.
        """
        found = await self._transfers.cache(CacheRequest(**self._attempt_fields, key=TOOLS_KEY, files_hash=files_hash))
        return found.bundle if found is not None and found.is_exact else _NO_BUNDLE

    async def restore(self, tools: ToolInstallation, environment: ToolEnvironment, bundle: str, witness: str) -> bool:
        """Mount a cached environment into the container, or else copy it there. Return whether that worked.

        `witness` is the path of a file that was written through the container. It is used to check that the container
        would see the mounted files, and to find the user who must own them.
        """

        async def put(tree: FileTree) -> StoredBundle:
            return await self._transfers.put(bundle, tree, placed=partial(_checked_path, environment), is_kept=True)

        try:
            is_mounted = await self._mounted.provide(tools.step.context, environment, bundle, put, witness=witness)
            if not is_mounted:
                await put(tools.tree)
        except ExecutionError as error:
            self._warn_unless_lost(error)
            return False
        return True

    async def store(self, tools: ToolInstallation, environment: ToolEnvironment, files_hash: str) -> str:
        """Store a new environment, and return its bundle, or "" if it was not stored."""
        if not self._may_store:
            return _NO_BUNDLE
        try:
            files = await tools.list_files(environment)
            return await self._send(files, files.entries, files_hash)
        except ExecutionError as error:
            self._warnings.add(f"the cache {TOOLS_KEY} was not stored: {error.reason}")
            return _NO_BUNDLE

    async def fetch_facts(self, files_hash: str) -> ToolFacts | None:
        """Return a tool's cached facts, or None if they are missing, too large or unreadable."""
        content = bytearray()

        async def append(piece: bytes) -> None:
            content.extend(piece)

        if not (bundle := await self.find(files_hash)):
            return None
        try:
            root = await self._transfers.read_root(bundle, is_kept=True)
            if sum(block.length for block in root.contents) <= _FACTS_BYTES_MAX:
                await self._transfers.copy_blocks(root.contents, append, is_kept=True)
        except ExecutionError as error:
            self._warn_unless_lost(error)
        with suppress(msgspec.DecodeError):  # also raised if `content` is empty because nothing was downloaded
            return msgspec.json.decode(content, type=ToolFacts)
        return None

    async def store_facts(self, files_hash: str, facts: ToolFacts) -> None:
        content = msgspec.json.encode(facts)
        if self._may_store:
            with suppress(ExecutionError):  # `store` meets the same error, and reports it
                await self._send(_SmallFile(content), [BundleEntry(path="facts.json", size=len(content))], files_hash)

    async def _send(self, source: ReadableFiles, entries: Sequence[BundleEntry], files_hash: str) -> str:
        size = sum(one.size for one in entries)
        await self._transfers.announce(UploadRequest(**self._attempt_fields, size=size, files=len(entries)))
        # `is_cut_by_path` splits the data into blocks by the files' paths, so that later versions upload less.
        stored = await self._transfers.send(source, entries, is_kept=True, is_cut_by_path=True)
        fields: dict[str, Any] = self._attempt_fields | {
            "bundle": stored.name,
            "files": stored.files,
            "size": stored.size,
        }
        await self._report(CacheStored(**fields, at=now_ms(), key=TOOLS_KEY, files_hash=files_hash))
        return stored.name

    def _warn_unless_lost(self, error: ExecutionError) -> None:
        if error.failure is FailureClass.LOST:
            raise error
        self._warnings.add(f"the cache {TOOLS_KEY} was not restored: {error.reason}")


class _SmallFile:
    """Presents bytes in memory as the only file of an upload."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        start = 0
        for length in lengths:
            yield self._content[start : start + length]
            start += length


def _checked_path(environment: ToolEnvironment, path: str) -> str:
    """Return the path of a cached file if it belongs to the environment."""
    if not f"/{path}/".startswith(f"{environment.prefix}/"):
        raise ExecutionError(FailureClass.FAILURE, "the cache contains other files")
    return path

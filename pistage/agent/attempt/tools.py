"""Provides the `tools` of an attempt's steps: restores them from a cache, or installs them and stores the cache."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.step_defaults import load_system_bundle
from pistage.agent.tools.installation import ToolInstallation
from pistage.agent.tools.micromamba import MICROMAMBA_BUILDS, channels_in, fetch_micromamba
from pistage.background import run_in_thread
from pistage.core.attempt_events import AttemptEvent, CacheStored
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.plans.tools import TOOLS_KEY, tools_directory, tools_line
from pistage.core.values.nodes import shortened
from pistage.wire import now_ms
from pistage.wire.stored_files import CacheRequest, UploadRequest

_BEGUN: Final = "tools-begun:"  # journal key prefix, plus a container id
_READY: Final = "tools:"  # journal key prefix, plus the id of a set's first step: `files_hash`, bundle and a note
_LOGS: Final = "tools-logs:"  # journal key prefix, plus the id of the step that logs a set: that of its first step


def tools_note(entry: JournalEntry, step: Step) -> str:
    """Describe how the tools were provided, if `step` is the first in its container to run with them."""
    return str(entry.read(_READY + first)[2]) if (first := entry.read(_LOGS + step.id)) else ""


def used_tools(entry: JournalEntry) -> dict[str, str]:
    """Return the bundles of the attempt's tools by `files_hash`, with "" unless exactly one stored bundle was used."""
    used: dict[str, str] = {}
    for _, (files_hash, bundle, _) in entry.notes(_READY):
        used[files_hash] = bundle if used.get(files_hash, bundle) == bundle else ""
    return used


class AttemptTools:
    """Puts tools into the containers of one attempt. `directory` keeps the installer."""

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        transfers: FileTransfers,
        remarks: AttemptWarnings,
        *,
        directory: Path,
        has_secrets: bool,
        has_containers: bool,
        report: Callable[[AttemptEvent], Awaitable[None]],
    ) -> None:
        self._entry, self._executor, self._transfers, self._remarks = entry, executor, transfers, remarks
        self._directory, self._has_secrets, self._report = directory, has_secrets, report
        self._about: dict[str, Any] = {"attempt_id": entry.attempt_id, "fence": entry.assign.fence}
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._failures: dict[str, ExecutionError] = {}  # by the id of a set's first step
        self._first: defaultdict[str, dict[str, Step]] = defaultdict(dict)  # by container, then by directory
        for step in entry.assign.task.steps():
            if step.tools and step.skip_reason is None and has_containers:  # `ignore_images` also ignores tools
                self._first[step.context].setdefault(tools_directory(step.tools), step)

    def are_needed(self, step: Step) -> bool:
        """Return whether any step in the container of `step` has tools."""
        return step.context in self._first

    async def provide(self, step: Step) -> None:
        """Provide all tools of the step's container, once. Nothing may have run there, or it could alter the cache."""
        async with self._locks[step.context]:
            if self._entry.read(_BEGUN + step.context):
                return
            self._entry.write(_BEGUN + step.context, True)
            for first in self._first[step.context].values():
                self._failures[first.id] = ExecutionError(FailureClass.FAILURE, "their installation was interrupted")
            for first in self._first[step.context].values():
                try:
                    await self._provide(first)
                except ExecutionError as error:
                    self._failures[first.id] = error

    def begin(self, step: Step) -> None:
        """Record that a step is about to run. Raise ExecutionError if it lacks its tools."""
        if not (step.tools and self.are_needed(step)):
            return
        first = self._first[step.context][tools_directory(step.tools)]
        if not self._entry.read(_READY + first.id):
            error = self._failures.get(first.id) or ExecutionError(FailureClass.LOST, "the agent has restarted")
            line = shortened(tools_line(step.tools), 300)
            raise ExecutionError(error.failure, f"cannot provide `{line}`: {error.reason}")
        if all(one != first.id for _, one in self._entry.notes(_LOGS)):
            self._entry.write(_LOGS + step.id, first.id)

    async def _provide(self, step: Step) -> None:
        context = self._entry.assign.task.context_of(step)
        tools = ToolInstallation(self._executor, context, step, await self._executor.files_of(step))
        ca_bundle = self._executor.provisions.ca_bundle or await run_in_thread(load_system_bundle)
        await tools.prepare(ca_bundle)
        began, files_hash = time.monotonic(), f"{TOOLS_KEY}-{tools.identity}:"
        if not (restored := await self._restore(tools, files_hash)):
            build, channels = MICROMAMBA_BUILDS[tools.machine], channels_in(self._executor.provisions.installer_env)
            micromamba = await fetch_micromamba(build, self._directory, channels[-1], ca_bundle)
            await tools.install(micromamba, has_secrets=self._has_secrets)
        bundle = restored or await self._store(tools, files_hash)
        note = f"tools: {'cached' if restored else 'installed'}, {time.monotonic() - began:.1f} s"
        self._entry.write(_READY + step.id, [files_hash, bundle, note])

    async def _restore(self, tools: ToolInstallation, files_hash: str) -> str:
        """Return the restored bundle, or "". An outage raises, because a new installation could change the versions."""
        found = await self._transfers.cache(CacheRequest(**self._about, key=TOOLS_KEY, files_hash=files_hash))
        if found is None or not found.is_exact:
            return ""
        try:
            await self._transfers.put(found.bundle, tools.tree, placed=tools.checked_path, is_kept=True)
        except ExecutionError as error:
            if error.failure is FailureClass.LOST:
                raise
            self._remarks.add(f"the cache {TOOLS_KEY} was not restored: {error.reason}")
            return ""
        return found.bundle

    async def _store(self, tools: ToolInstallation, files_hash: str) -> str:
        if self._entry.assign.task.keeps_cached_tools:
            return ""
        try:
            entries = await tools.list_files()
            size = sum(one.size for one in entries)
            await self._transfers.announce(UploadRequest(**self._about, size=size, files=len(entries)))
            stored = await self._transfers.send(tools, entries, is_kept=True, is_cut_by_path=True)
        except ExecutionError as error:
            self._remarks.add(f"the cache {TOOLS_KEY} was not stored: {error.reason}")
            return ""
        about: dict[str, Any] = self._about | {"bundle": stored.name, "files": stored.files, "size": stored.size}
        await self._report(CacheStored(**about, at=now_ms(), key=TOOLS_KEY, files_hash=files_hash))
        return stored.name

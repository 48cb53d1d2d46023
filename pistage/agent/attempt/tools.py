"""Provides the `tools` of an attempt's steps, and records in the journal where they are.

A "set" is the list of tools that a step asks for. Steps that ask for the same packages in the same container
(`step.context`) share one set, which is installed once. A set is identified by the id of its "first step", the earliest
step in the task that asks for it.

A set is installed as one or more conda environments. Each environment is cached as one "bundle" of files, under a cache
key that is called its `files_hash`.

Each set has a "note", such as "tools: cached, 0.4 s". The note appears once, in the log of the first step that really
runs with the set. For example, if steps A and B share a set and A's `when` condition skips it, A's id still identifies
the set, but B logs the note.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from pistage.agent.attempt.container_tools import ContainerTools, ProvidedTools
from pistage.agent.attempt.tool_caches import ToolCaches
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.tools.installation import ToolInstallation
from pistage.agent.tools.layout import packages_in
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.plans.tools import ToolSet, tools_line
from pistage.core.plans.users import is_root, numbers_of
from pistage.core.values.nodes import shortened

# Prefixes of journal keys.
_BEGUN: Final = "tools-begun:"  # followed by a container id; true once the installation there has begun
_READY: Final = "tools:"  # followed by the id of a set's first step; the value is a `_ReadyTools`
_LOGS: Final = "tools-logs:"  # followed by the id of the step that logs a set's note; the value is the first step's id


class _ReadyTools(NamedTuple):
    """The journal's record of a set that was provided."""

    bundles: Mapping[str, str]  # each tool environment's cached bundle, by `files_hash`; "" if it is in no cache
    paths: list[str]  # where each tool and its programs are in the container
    note: str

    @classmethod
    def of(cls, written: list[Any]) -> _ReadyTools:
        if isinstance(written[0], str):  # the format of Pistage 0.6, with a single environment
            files_hash, bundle, note = written
            return cls({files_hash: bundle}, [], note)
        bundles, paths, note = written
        return cls(bundles, paths, note)


def tools_note(entry: JournalEntry, step: Step) -> str:
    """Describe how the tools were provided, if `step` is the first in its container to run with them."""
    first_step_id = entry.read(_LOGS + step.id)
    if not first_step_id:
        return ""
    return _ReadyTools.of(entry.read(_READY + first_step_id)).note


def tools_paths(entry: JournalEntry, step: Step) -> list[str]:
    """Return where the step's tools and their programs are in its container."""
    if not step.tools:
        return []
    # The paths are recorded under the id of the set's first step, so search the task for that step.
    for other in entry.assign.task.steps():
        ready = entry.read(_READY + other.id) if other.context == step.context else None
        if ready and packages_in(other.tools) == packages_in(step.tools):
            return _ReadyTools.of(ready).paths
    return []


def used_tools(entry: JournalEntry) -> dict[str, str]:
    """Return the bundle of each tool environment that the attempt used, by `files_hash`.

    The bundle is "" if the environment is in no cache, or if two sets used different bundles for it.
    """
    used: dict[str, str] = {}
    for _, ready in entry.notes(_READY):
        for files_hash, bundle in _ReadyTools.of(ready).bundles.items():
            is_conflicting = files_hash in used and used[files_hash] != bundle
            used[files_hash] = "" if is_conflicting else bundle
    return used


class AttemptTools:
    """Puts tools into the containers of one attempt. The program that installs tools is stored in `directory`.

    `has_containers` is false if the agent's runtime runs steps without images. No tools are provided then.
    """

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        caches: ToolCaches,
        *,
        directory: Path,
        has_secrets: bool,
        has_containers: bool,
    ) -> None:
        self._entry = entry
        self._executor = executor
        self._caches = caches
        self._directory = directory
        self._has_secrets = has_secrets
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._failures: dict[str, ExecutionError] = {}  # by the id of a set's first step
        self._first_steps: defaultdict[str, dict[ToolSet, Step]] = defaultdict(dict)  # by container, then by set
        self._steps: defaultdict[str, list[Step]] = defaultdict(list)  # by container
        for step in entry.assign.task.steps():
            if step.tools and step.skip_reason is None and has_containers:
                self._first_steps[step.context].setdefault(packages_in(step.tools), step)
                self._steps[step.context].append(step)

    def are_needed(self, step: Step) -> bool:
        """Return whether any step in the container of `step` has tools."""
        return step.context in self._first_steps

    async def provide(self, step: Step) -> None:
        """Provide the tools of all steps in the container of `step`. Only the first call for a container does work.

        Call this before any step runs in the container, because a step could alter the files that go into the cache.
        """
        async with self._locks[step.context]:
            if self._entry.read(_BEGUN + step.context):
                return
            self._entry.write(_BEGUN + step.context, True)
            first_steps = self._first_steps[step.context]
            # Record a failure in advance. It is reported only if `_provide` is cancelled before a set is ready.
            self._fail(first_steps.values(), ExecutionError(FailureClass.FAILURE, "their installation was interrupted"))
            try:
                await self._provide(first_steps, _owner_among(self._steps[step.context]))
            except ExecutionError as error:
                self._fail(first_steps.values(), error)

    def begin(self, step: Step) -> None:
        """Record that a step is about to run. Raise ExecutionError if it lacks its tools."""
        if not (step.tools and self.are_needed(step)):
            return
        first = self._first_steps[step.context][packages_in(step.tools)]
        if not self._entry.read(_READY + first.id):
            error = self._failures.get(first.id) or ExecutionError(FailureClass.LOST, "the agent has restarted")
            line = shortened(tools_line(step.tools), 300)
            raise ExecutionError(error.failure, f"cannot provide `{line}`: {error.reason}")
        is_note_logged = any(first_id == first.id for _, first_id in self._entry.notes(_LOGS))
        if not is_note_logged:
            self._entry.write(_LOGS + step.id, first.id)

    async def _provide(self, first_steps: Mapping[ToolSet, Step], owner: Step) -> None:
        context = self._entry.assign.task.context_of(owner)
        installation = ToolInstallation(self._executor, context, owner, await self._executor.files_of(owner))
        container = ContainerTools(
            installation, self._executor, self._caches, directory=self._directory, has_secrets=self._has_secrets
        )
        await installation.probe()
        began = time.monotonic()
        try:
            outcomes = await container.provide(first_steps)
        finally:
            await container.show("")  # clears the progress message
        for tools, outcome in outcomes.items():
            if isinstance(outcome, ProvidedTools):
                note = f"tools: {'installed' if outcome.is_new else 'cached'}, {time.monotonic() - began:.1f} s"
                self._entry.write(_READY + first_steps[tools].id, [outcome.bundles, list(outcome.paths), note])
            else:
                self._fail([first_steps[tools]], outcome)

    def _fail(self, first_steps: Collection[Step], error: ExecutionError) -> None:
        self._failures.update(dict.fromkeys((one.id for one in first_steps), error))


def _owner_among(steps: list[Step]) -> Step:
    """Return the step whose user owns the tools: the first step that does not run as root, or else the first step.

    Root is passed over because it can write to the tools anyway. A step after the first counts only if its user is
    numeric: a named account may not exist yet, because an earlier step may create it.
    """
    if not is_root(steps[0].user):
        return steps[0]
    for step in steps:
        if not is_root(step.user) and numbers_of(step.user or ""):
            return step
    return steps[0]

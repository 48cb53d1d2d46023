"""Chooses the container through which the agent reads and writes a task's workspace.

A task's only container serves the workspace while no process of a step runs there: before its first command, and after
the leftovers of its last command were killed. Otherwise a helper container does, which runs no step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import FoundFiles
from pistage.agent.runtimes.common.linked_paths import way_to
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.shared_container import SharedContainer
from pistage.agent.runtimes.docker.subcommands import run_subcommand
from pistage.core import limits
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import Task
from pistage.wire.bundles import FileKind

_CLEAR_S: Final = 10.0


def can_serve_workspace(task: Task) -> bool:
    """Return whether the task has a single container that can start before its steps, and outlive them, at no cost."""
    if not task.shares_workspace or len(task.contexts) != 1:
        return False
    context = task.contexts[0]
    steps = list(task.steps())
    return (
        not context.resources.gpus
        and not 0 < (context.resources.memory_bytes or 0) < 32 * limits.MIB
        and (context.resources.cpus_milli or 1000) >= 250
        and all(f"{mount.target}/".startswith(f"{WORKSPACE}/") for mount in context.mounts)
        and not any(step.program and step.program.requirements for step in steps)
        # Any other single step stays the main process: it has no files, or may be an init.
        and (
            task.is_shared(context)
            or is_lone_script(task)
            or any(one.cache or one.tools or one.secrets or (one.build and one.build.may_push) for one in steps)
        )
    )


def is_lone_script(task: Task) -> bool:
    """Return whether the task's only step is a script, and needs a checkout, artifacts or reports."""
    is_script = [step.script is not None or step.program is not None for step in task.steps()]
    return is_script == [True] and (task.has_files or bool(task.reports))


class WorkspaceAccess:
    """Provides a running container with the workspace: `own`, the task's only one, or that of `start_helper`."""

    def __init__(self, engine: Engine, own: SharedContainer | None, start_helper: Callable[[], Awaitable[str]]) -> None:
        self.engine = engine
        self.own = own
        self._start_helper = start_helper
        self._helper = ""
        self._lock = asyncio.Lock()
        self._has_processes = self._has_steps = False

    def note_step(self) -> None:
        self._has_processes = self._has_steps = True

    def take_over(self) -> bool:
        """Record that all steps have finished, and return whether their container is still needed."""
        self._has_steps = False
        return self.own is not None and not self._helper

    async def kill_leftovers(self) -> None:
        async with self._lock:
            with suppress(ExecutionError), translated_errors():  # `opened` tries again
                if self.own is not None and self.own.container:
                    await self._clear(self.own.container)

    async def opened(self, *, needs_helper: bool = False) -> str:
        async with self._lock:
            if self.own is not None and not (self._helper or self._has_steps):
                container = self.own.container if self._has_processes else await self.own.started()
                if container and await self._clear(container) and not needs_helper:
                    return container
            self._helper = self._helper or await self._start_helper()
            return self._helper

    async def _clear(self, container: str) -> bool:
        """Kill the processes that steps have left, and return whether the container is still usable."""
        if self._has_processes:
            with suppress(ExecutionError, TimeoutError), translated_errors():
                async with asyncio.timeout(_CLEAR_S):
                    self._has_processes = await run_subcommand(self.engine, container, "clear") != 0
        if self._has_processes:
            await self.engine.kill(container, "SIGKILL")
        return not self._has_processes


class WorkspaceTree(ContainerTree):
    """The workspace. Only the helper reads below a link, which might lead to other files of the steps' container."""

    def __init__(self, access: WorkspaceAccess, user: str) -> None:
        super().__init__(access.engine, access.opened, top=WORKSPACE, user=user)
        self._access = access

    async def find(self, selection: Selection) -> FoundFiles:
        parents = {part for root in selection.roots for part in way_to(root) if part != root}
        if self._access.own is not None and any(one.kind is FileKind.LINK for one in await self.look_at([*parents])):
            with translated_errors():
                await self._access.opened(needs_helper=True)
        return await super().find(selection)

"""Chooses the container through which the agent reads and writes a task's workspace.

The agent transfers files only through a container in which no process of a step is running. If the task has a single
container, the agent can use that container before the first step starts, and again after the last step, once it has
killed the processes that the steps left behind ("leftovers"). Otherwise it starts a helper container, which mounts the
workspace and runs no step.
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
from pistage.core.plans.plan import Context, Resources, Step, Task
from pistage.wire.bundles import FileKind

_KILL_LEFTOVERS_S: Final = 10.0
#: The lowest limits with which a container serves the workspace, since they also apply to the transfer of files.
_MEMORY_BYTES_MIN: Final = 32 * limits.MIB
_CPUS_MILLI_MIN: Final = 250


def can_serve_workspace(task: Task) -> bool:
    """Return whether the task has a single container that can start before its steps, and outlive them, at no cost.

    For example, a container would hold its GPUs for that extra time, and its low limits would slow the transfers down.
    """
    if not task.shares_workspace or len(task.contexts) != 1:
        return False
    context = task.contexts[0]
    if context.resources.gpus or _has_low_limits(context.resources):
        return False
    if _has_mount_outside_workspace(context):
        return False
    if any(step.program and step.program.requirements for step in task.steps()):
        return False  # the script's packages must be installed before its container can be created
    stays_alive_anyway = task.is_shared(context)  # for further steps, retries or debugging
    if stays_alive_anyway or is_lone_script(task):
        return True
    # The task has a single step, which either needs no files or is a command that may expect to be process 1. That step
    # normally runs as the container's main process, so the container ends with the step. The container outlives the
    # step only if the step has to run under Pistage's supervisor.
    return any(step_needs_supervisor(step) for step in task.steps())


def is_lone_script(task: Task) -> bool:
    """Return whether the task's only step is a script, and needs a checkout, artifacts or reports."""
    steps = list(task.steps())
    if len(steps) != 1:
        return False
    is_script = steps[0].script is not None or steps[0].program is not None
    return is_script and (task.has_files or bool(task.reports))


def step_needs_supervisor(step: Step) -> bool:
    """Return whether a step has a cache, tools or secrets, or may push an image."""
    may_push = step.build and step.build.may_push
    return bool(step.cache or step.tools or step.secrets or may_push)


class WorkspaceAccess:
    """Provides a running container in which the workspace is mounted.

    `own` is the task's only container, or None if the task has no container that can serve the workspace. When `own`
    cannot be used, `start_helper` starts a helper container, which then serves every later access.
    """

    def __init__(self, engine: Engine, own: SharedContainer | None, start_helper: Callable[[], Awaitable[str]]) -> None:
        self.engine = engine
        self.own = own
        self._start_helper = start_helper
        self._helper = ""  # its name, once it has started
        self._lock = asyncio.Lock()
        self._is_running_steps = False
        self._may_have_leftovers = False  # processes that steps have started in `own`

    def note_step(self) -> None:
        """Record that a step starts."""
        self._is_running_steps = True
        self._may_have_leftovers = True

    def take_over(self) -> bool:
        """Record that all steps have finished, and return whether their container is still needed."""
        self._is_running_steps = False
        return self.own is not None and not self._helper

    async def kill_leftovers(self) -> None:
        """Kill the processes that steps have left in the task's own container."""
        async with self._lock:
            with suppress(ExecutionError), translated_errors():  # `opened` tries again
                if self.own is not None and self.own.container:
                    await self._clear(self.own.container)

    async def opened(self, *, needs_helper: bool = False) -> str:
        """Return the id or name of a running container that has the workspace and no process of a step.

        With `needs_helper`, that is always the helper. Leftovers in `own` are still killed first, because they could
        change the workspace while it is read.
        """
        async with self._lock:
            if self._helper:
                return self._helper
            own = await self._cleared_own_container()
            if own and not needs_helper:
                return own
            self._helper = await self._start_helper()
            return self._helper

    async def _cleared_own_container(self) -> str:
        """Return the id of the task's own container once it has no process of a step, or "" if it cannot be used."""
        if self.own is None or self._is_running_steps:
            return ""
        # After a step has run, only the existing container is used. Before the first step, it is started on demand.
        container = self.own.container if self._may_have_leftovers else await self.own.started()
        if container and await self._clear(container):
            return container
        return ""

    async def _clear(self, container: str) -> bool:
        """Kill the processes that steps have left. If that fails, kill the whole container and return False."""
        if self._may_have_leftovers:
            with suppress(ExecutionError, TimeoutError), translated_errors():
                async with asyncio.timeout(_KILL_LEFTOVERS_S):
                    exit_code = await run_subcommand(self.engine, container, "clear")
                    self._may_have_leftovers = exit_code != 0
        if self._may_have_leftovers:
            await self.engine.kill(container, "SIGKILL")
        return not self._may_have_leftovers


class WorkspaceTree(ContainerTree):
    """The files of the workspace.

    A path below a symbolic link is read only through the helper container. In the task's own container, the link could
    lead out of the workspace, to other files of that container.
    """

    def __init__(self, access: WorkspaceAccess, user: str) -> None:
        super().__init__(access.engine, access.opened, top=WORKSPACE, user=user)
        self._access = access

    async def find(self, selection: Selection) -> FoundFiles:
        if self._access.own is not None and await self._is_below_link(selection):
            with translated_errors():
                await self._access.opened(needs_helper=True)
        return await super().find(selection)

    async def _is_below_link(self, selection: Selection) -> bool:
        parents = set[str]()
        for root in selection.roots:
            parents.update(path for path in way_to(root) if path != root)
        return any(entry.kind is FileKind.LINK for entry in await self.look_at(list(parents)))


def _has_low_limits(resources: Resources) -> bool:
    if resources.memory_bytes and resources.memory_bytes < _MEMORY_BYTES_MIN:
        return True
    return bool(resources.cpus_milli and resources.cpus_milli < _CPUS_MILLI_MIN)


def _has_mount_outside_workspace(context: Context) -> bool:
    return any(not f"{mount.target}/".startswith(f"{WORKSPACE}/") for mount in context.mounts)

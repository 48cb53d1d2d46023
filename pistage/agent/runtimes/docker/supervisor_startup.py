"""Starts a shared container with the step supervisor in it, or resumes it after an agent restart.

A restarted agent may find the container in any state. It must not continue in a container that lacks the changes or the
processes of the attempt's earlier commands, so in that case the attempt is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError
from pistage.agent.runtimes.common.volumes import check_workspace_mount
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.core.plans.plan import FailureClass

_SUPERVISOR: Final = "supervisor:"  # journal key prefix, plus the container's name, for the version of its supervisor


class ContainerStoppedError(ExecutionError):
    """Raised if a container that was created before an agent restart has stopped."""


class SupervisorStartup:
    """Brings the container `name` into the running state. `archives` are unpacked in it before it starts."""

    def __init__(
        self, engine: Engine, notes: AttemptNotes, *, name: str, context_id: str, archives: Sequence[bytes]
    ) -> None:
        self._engine = engine
        self._notes = notes
        self._name = name
        self._context_id = context_id
        self._archives = archives

    async def start(self, container_id: str) -> None:
        """Install the supervisor in a container that is not running, and start the container."""
        await self._install_supervisor(container_id, *self._archives)
        await retry_during_shortage(lambda: self._engine.start(container_id))
        check_workspace_mount(self._notes)  # raises if a restart has undone the mounts that the journal lists

    async def resume(self, replacement_id: str | None, *, is_unused: bool, has_run_commands: Callable[[], bool]) -> str:
        """Return the id of the running container with which the attempt continues. Raise ExecutionError if it is lost.

        `replacement_id` is set if the original container was gone, and a new one has just been created. `is_unused`
        means that the container was started before the checkout and has run no command, so nothing in it can be lost.
        """
        container = await self._engine.inspect(replacement_id or self._name)
        if container is None:
            raise _removed_error()
        status = container["State"]["Status"]
        if status in {"running", "paused"}:
            await self._update_supervisor(container)
            return str(container["Id"])
        if not is_unused:
            has_never_started = status == "created"
            if replacement_id and (not has_never_started or has_run_commands()):
                raise _removed_error()
            if not has_never_started:
                reason = f"the container of context {self._context_id} is {status}"
                raise ContainerStoppedError(FailureClass.LOST, reason)
        await self.start(container["Id"])
        return str(container["Id"])

    async def _update_supervisor(self, container: Mapping[str, Any]) -> None:
        """Replace the supervisor in a running container, if another version of Pistage has installed it."""
        if self._notes.read(_SUPERVISOR + self._name) != supervisor.version():
            # In old versions, the main process was a shell, which never writes the marker file for "ready".
            lacks_ready_marker = container["Path"] != supervisor.PATH
            await self._install_supervisor(container["Id"], is_ready=lacks_ready_marker)

    async def _install_supervisor(self, container_id: str, *other_archives: bytes, is_ready: bool = False) -> None:
        """Unpack the supervisor and the other archives in the container.

        `is_ready` adds the marker file that the supervisor normally writes once the container is ready for commands.
        """
        archive = supervisor.archive(self._engine.architecture, is_ready=is_ready)
        await self._engine.unpack(container_id, without_padding(*other_archives, archive))  # as one tar archive
        self._notes.write(_SUPERVISOR + self._name, supervisor.version())


def _removed_error() -> ExecutionError:
    return ExecutionError(FailureClass.LOST, "its container was removed by something other than Pistage")

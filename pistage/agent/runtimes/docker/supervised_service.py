"""Runs a service's command like a step, in a running container, instead of as that container's main process.

Pistage's step supervisor launches the command, so the container engine never stores the service's secrets.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from pistage.agent.runtimes.common.containers import secret_paths
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, Exit, RunningCommand, Sink
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration, read_configuration
from pistage.agent.runtimes.docker.shared_container import SharedContainer
from pistage.agent.runtimes.supervisor.services import SupervisedService
from pistage.core.plans.plan import Service
from pistage.core.plans.users import is_root
from pistage.value import replace


def needs_supervisor(service: Service, image: Mapping[str, Any]) -> bool:
    """Return whether a service must run under Pistage's supervisor instead of as its container's main process.

    That is the case if it has secrets. It is also the case if it has mounts and runs as a non-root user, who could not
    otherwise write to new volumes.
    """
    user = service.user or (image.get("Config") or {}).get("User")
    return bool(service.secrets or (service.mounts and not is_root(user)))


class ExecService(SupervisedService):
    """A service, such as a test database, that is started like a step in its container, `shared`.

    The container's main process is Pistage's step supervisor. The class also implements `RunningCommand`. Callers must
    read the service's output through this object, because the object detects the service's exit only from that output.
    """

    def __init__(
        self, service: Service, name: str, shared: SharedContainer, image: Mapping[str, Any], notebook: AttemptNotes
    ) -> None:
        super().__init__(service, name, notebook)
        self.container = name
        self._shared = shared
        # The engine's `Config` has the same fields as `config` in a registry's configuration blob, so reuse its parser.
        configuration_blob = json.dumps({"config": image.get("Config")}).encode()
        self._image = read_configuration(configuration_blob, digest="")
        self._process: RunningCommand | None = None
        self._exit: Exit | None = None
        self._tail = OutputTail()

    async def image(self) -> ImageConfiguration:
        return self._image

    async def launch(self, words: Sequence[str]) -> None:
        """Start the service's main command, whose complete command line is `words`."""
        command = replace(self.command, entrypoint=tuple(words), command=(), workdir=self._image.workdir or "/")
        self._process = await self._shared.start(command)

    async def found(self) -> RunningCommand:
        """Return a handle to the service's command, which has already been launched.

        After a restart of the agent, this object has no process yet. `SharedContainer.start` then recognizes the
        command by its key, and reattaches to it instead of starting it again.
        """
        self._process = self._process or await self._shared.start(self.command)
        return self

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run the health check `words` under the unique `key`, send its output to `said`, and return its exit code."""
        # The check gets the paths of the service's secret files, instead of copies of its own.
        env = {**self.command.env, **secret_paths(self.command)}
        command = replace(self.command, key=key, entrypoint=tuple(words), command=(), env=env, secret_files={})
        process = await self._shared.start(replace(command, workdir=self._image.workdir or "/"))
        try:
            return (await process.ended(said)).code
        except ExecutionError as error:
            if error.exit_code is None:
                raise
            return error.exit_code  # the check could not start, for example because the service uses all its memory

    async def look(self) -> tuple[Exit | None, bytes]:
        """Return the service's exit status, which is None while it is running, and the end of its output."""
        return self._exit, self._tail.text

    async def ended(self, sink: Sink) -> Exit:
        """Copy the service's output to `sink` until it exits, and return its exit status."""
        assert self._process is not None, "the service must be `found` before it is followed"
        self._tail = _PassingTail(sink)
        self._exit = await self._process.ended(self._tail)
        return self._exit

    async def signal(self, name: str) -> None:
        """Send a signal to the service, if it has started."""
        if self._process is not None:
            await self._process.signal(name)


class _PassingTail(OutputTail):
    """An `OutputTail` that also forwards all output to another sink."""

    def __init__(self, sink: Sink) -> None:
        super().__init__()
        self._sink = sink

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        await super().write(stream, offset, chunk)
        await self._sink.write(stream, offset, chunk)

    def length_of(self, stream: int) -> int:
        return self._sink.length_of(stream)

    async def note_gap(self, stream: int, offset: int) -> None:
        await self._sink.note_gap(stream, offset)

"""Runs a command under the supervisor exactly once, and reads its log and result, in every container runtime.

The supervisor is a small program that Pistage puts into each container. Its wrapper (run.c) saves a command's stdout
and stderr in spool files. It ends each file with a trailer, which holds the exit status and a secret value (the nonce)
that tells the trailer from the command's own output.

After a broken connection or a restart, the agent continues reading at the offsets that the step's log has reached.

Each runtime subclasses `SupervisedContainer`, and each command is a `SupervisedCommand`. They work together like this:

1. The command's `start` calls the container's `launch`.
2. The command's `ended` calls the container's `finish`, which repeats the command's `read` if the connection breaks.
3. `read` takes frames of output from the container's `follow`, until the trailers give the exit status.
4. If the output ends without them, the container's `diagnose` finds out why.
"""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Exit, LaunchGate, Sink
from pistage.agent.runtimes.supervisor.connection import SupervisorEndpoint, SupervisorLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorFrame, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import start_arguments
from pistage.agent.runtimes.supervisor.trailer import TrailerReader

STREAM_OF: Final = {SupervisorAnswer.STDOUT: STDOUT, SupervisorAnswer.STDERR: STDERR}
OOM_EXIT: Final = Exit(code=137, is_oom=True)  # 128 + SIGKILL
#: The exit codes with which the supervisor's `oom` subcommand (run.c) tells whether there was an out-of-memory kill.
HAS_KILLED, HAS_NOT_KILLED = 4, 5
CommandFrames = AsyncGenerator[SupervisorFrame]


class SupervisedContainer(SupervisorEndpoint):
    """What a runtime contributes to its commands: their start, their signals and the reason for a missing result."""

    id: str

    @abstractmethod
    async def launch(self, key: str, about: Sequence[object], before: bytes, gate: LaunchGate) -> SupervisorLink | None:
        """Start a command with the `start_arguments` in `about`, and return the connection unless it has broken.

        `before` holds encoded requests for the supervisor to execute first, such as unpacking files. `gate` records
        that the command may have started, after which cancelling the start is not enough to stop it.
        """

    @abstractmethod
    async def signal(self, key: str, name: str) -> None: ...

    @abstractmethod
    async def diagnose(self, command: SupervisedCommand, last: SupervisorFrame, sink: Sink) -> Exit:
        """Return the exit status of a command whose output has ended without a trailer, or raise `ExecutionError`."""

    async def finish(self, command: SupervisedCommand, sink: Sink) -> Exit:
        """Read the command's output until it has a result. `persist` repeats the read if the connection breaks."""
        return await self.persist(lambda: command.read(sink))

    async def follow(self, key: str, link: SupervisorLink | None, reader: TrailerReader) -> CommandFrames:
        """Yield frames with the output of the command `key`, starting at the reader's offsets.

        A frame of another kind then says why the output has ended, such as UNKNOWN if the supervisor never received the
        command. `link` is the connection that `launch` returned. If it is None, a new connection is opened.
        """
        with link or await self.connect() as connection:
            offsets = reader.offsets.values()  # of stdout, then stderr
            await connection.write_in(order(SupervisorOrder.FOLLOW, key, *offsets))
            while (frame := await connection.next()).kind is not SupervisorAnswer.BEGUN:
                if frame.kind is SupervisorAnswer.UNKNOWN:
                    yield frame
            # Any output frame tells `read` that the command has started and must not be launched again. A command may
            # print nothing, so yield an empty one.
            yield SupervisorFrame(SupervisorAnswer.STDOUT, b"")
            while True:
                frame = await connection.next()
                if frame.kind is not SupervisorAnswer.CLOCK:  # CLOCK only answers a ping
                    yield frame


class SupervisedCommand:
    """A `RunningCommand` with a `key` that is unique in its container. Steps must not know its `nonce`."""

    def __init__(self, place: SupervisedContainer, key: str, nonce: str) -> None:
        self._supervised = place
        self.container = place.id
        self.key = key
        self.nonce = nonce
        self._link: SupervisorLink | None = None  # the connection that started the command, until `read` takes it
        #: Starts the command if the container turns out not to have received it.
        self.relaunch: Callable[[], Awaitable[None]] | None = None

    async def start(
        self,
        words: Sequence[str],
        env: Mapping[str, str],
        *,
        workdir: str,
        stdin: str = "",
        before: Sequence[bytes] = (),
        launch: LaunchGate | None = None,
    ) -> None:
        """Execute the requests `before`, and start the command line `words` unless it was already started."""
        arguments = start_arguments(words, env, key=self.key, nonce=self.nonce, workdir=workdir, stdin=stdin)
        gate = launch or LaunchGate()
        self._link = await self._supervised.launch(self.key, arguments, b"".join(before), gate)

    def let_go(self) -> None:
        """Close the connection of the start, if the output will not be read at once. The command keeps running."""
        if self._link is not None:
            self._link.drop()
            self._link = None

    async def ended(self, sink: Sink) -> Exit:
        """Copy the output to `sink` and return the exit status, even across broken connections."""
        return await self._supervised.finish(self, sink)

    async def read(self, sink: Sink) -> Exit:
        """Copy the rest of the output to `sink` and return the exit status, unless the connection breaks."""
        while True:
            reader = TrailerReader(self.nonce, sink)
            ending = await self._copy_output(reader)
            if isinstance(ending, Exit):
                return ending
            if ending is None:
                continue  # no frame says why the output has ended, so follow the command again
            was_never_received = ending.kind is SupervisorAnswer.UNKNOWN
            if was_never_received and self.relaunch is not None:
                await self.relaunch()
                self.relaunch = None
                continue
            await reader.flush()
            return await self._supervised.diagnose(self, ending, sink)

    async def signal(self, name: str) -> None:
        self.relaunch = None
        await self._supervised.signal(self.key, name)

    async def _copy_output(self, reader: TrailerReader) -> Exit | SupervisorFrame | None:
        """Feed the command's output to `reader`, and return the exit status from the trailer.

        If there is no trailer, return the frame that says why the output has ended, or None if no frame says so.
        """
        link, self._link = self._link, None
        async with aclosing(self._supervised.follow(self.key, link, reader)) as frames:
            async for frame in frames:
                if frame.kind not in STREAM_OF:
                    return frame
                self.relaunch = None  # output proves that the command has started
                await reader.feed(STREAM_OF[frame.kind], frame.data)
                if reader.exit is not None:
                    return reader.exit
        return None


def nonce_of(salt: str, key: str) -> str:
    """Derive the nonce of the command `key`. An agent that restarts with the same `salt` gets the same nonce."""
    return hashlib.sha256(f"{salt}/{key}".encode()).hexdigest()[:24]

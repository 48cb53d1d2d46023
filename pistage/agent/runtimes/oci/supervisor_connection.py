"""Connects the agent to the step supervisor, the helper process that runs commands inside an OCI container.

The supervisor (keep.c) listens on a Unix socket in the container's bundle directory.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import STDOUT, ExecutionError
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.agent.runtimes.supervisor.socket_pipes import SocketPipes
from pistage.core import limits
from pistage.core.plans.plan import FailureClass

_SILENCE_S: Final = 120.0
_BACKLOG: Final = 4_096  # further connections are refused
_RECEIVED_BYTES: Final = 128 * limits.KIB


class LinkBrokenError(ExecutionError):
    """The supervisor does not respond, because its container has stopped or reached its process limit."""

    def __init__(self, why: str) -> None:
        super().__init__(FailureClass.LOST, f"its container is gone: {why}")


def listen(bundle: Path) -> socket.socket:
    """Create the Unix socket on which a container's step supervisor will accept connections, in the directory `bundle`.

    The agent can connect at once. Its connections are queued until the supervisor runs.
    """
    listener = socket.socket(socket.AF_UNIX)
    try:
        with _address(bundle) as address:
            listener.bind(address)
        listener.listen(_BACKLOG)
    except BaseException:
        listener.close()
        raise
    return listener


def is_listening(bundle: Path) -> bool:
    """Return whether the container whose directory is `bundle` still exists, by connecting to its Unix socket.

    A container counts as existing while it starts, while it runs, and while runc is removing it.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            with _address(bundle) as address:
                probe.connect(address)
        except FileNotFoundError, ConnectionRefusedError:
            return False
        except BlockingIOError:  # the backlog is full, so the socket still has a listener
            pass
    return True


class OciLink(SupervisorLink):
    """A connection to the step supervisor of an OCI container, over a Unix socket in the container's directory
    (`bundle`).

    The base class exchanges requests and responses through `write_in` and `receive`. These have a deadline, and raise
    `LinkBrokenError` if the connection breaks. The connection can then be turned over to one subcommand, such as a
    shell. `read` and `write` carry that subcommand's raw output and input.
    """

    def __init__(self, bundle: Path) -> None:
        super().__init__(LinkBrokenError)
        try:
            with _address(bundle) as address:
                self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                if error := self.socket.connect_ex(address):
                    self.socket.close()
                    raise OSError(error, os.strerror(error))
        except FileNotFoundError, ConnectionRefusedError:
            raise LinkBrokenError("it has ended") from None
        except OSError as error:
            raise LinkBrokenError(f"it cannot be reached ({error.strerror})") from None

    def drop(self) -> None:
        self.socket.close()

    async def write_in(self, data: bytes) -> None:
        """Send raw bytes to the supervisor."""
        async with _link_errors():
            await asyncio.get_running_loop().sock_sendall(self.socket, data)

    def take_unread(self) -> bytes:
        """Return the bytes that the base class has received, but not parsed as a response."""
        return self._frames.rest()

    async def read(self) -> bytes:
        """Read without a deadline, because a command or a tunnel may be silent for any time."""
        return await SocketPipes(self.socket, self.take_unread()).read()

    async def write(self, data: bytes) -> None:
        await SocketPipes(self.socket).write(data)

    async def receive(self) -> SupervisorCommandOutput:
        async with _link_errors():
            data = await asyncio.get_running_loop().sock_recv(self.socket, _RECEIVED_BYTES)
            if not data:
                raise ConnectionResetError
        return SupervisorCommandOutput(STDOUT, data)


@asynccontextmanager
async def _link_errors() -> AsyncIterator[None]:
    """Limit the time of a socket operation, and raise `LinkBrokenError` if it times out or fails."""
    try:
        async with asyncio.timeout(_SILENCE_S):
            yield
    except TimeoutError:
        raise LinkBrokenError(f"it has not answered for {_SILENCE_S:g} s") from None
    except OSError:
        raise LinkBrokenError("it has ended, or has reached its process limit") from None


@contextmanager
def _address(bundle: Path) -> Iterator[str]:
    """Yield a short path to the Unix socket in a container's directory, `bundle`.

    The real path may exceed the length limit for socket addresses, so this one goes through /proc/self/fd.
    """
    directory = os.open(bundle, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/socket"
    finally:
        os.close(directory)

"""The agent's side of a debug shell, in every runtime. It talks to the step supervisor's `shell` command (shell.c).

They exchange the messages of `wire.shells` over pipes, with a length inserted after each message's type letter. A step
could replace the supervisor's program, so the responses are untrusted and are validated like any other step output.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from pistage.agent.runtimes.common.contract import ShellLauncher
from pistage.errors import Code, PistageError
from pistage.wire import ShellTerminal
from pistage.wire.shells import DATA_BYTES_MAX, ShellAnswer, ShellFrame, unpack_shell_frame

_HEAD: Final = struct.Struct(">cI")  # a message's type letter and the length of its data
#: The message that starts the shell. Its data is a list of NUL-terminated strings: the working directory, "terminal" or
#: "" for none, the rows, the columns, the number of variables, the variables, and the words of the command line.
_START: Final = b"S"
_ERROR_CHARS_MAX: Final = 300


class ShellGoneError(PistageError):
    """A debug shell ended without reporting its exit, because it was killed or its container is gone."""

    def __init__(self) -> None:
        super().__init__(Code.CONFLICT, "the shell has ended: it was killed, or its container is gone")


class SupervisedShell:
    """The agent's end of an interactive debug shell in a step's container.

    It exchanges messages, such as input and output, with the step supervisor, the helper process that runs the shell
    there.
    """

    def __init__(self, place: ShellLauncher) -> None:
        self._launcher = place
        self._buffer = bytearray()

    async def start(self, words: Sequence[str], terminal: ShellTerminal | None) -> None:
        """Start an interactive debug session that runs the command line `words`.

        If `words` is empty, a shell is run. Raises PistageError on failure.
        """
        env = dict(self._launcher.env) | ({} if terminal is None else {"TERM": terminal.name})
        size = ("", "0", "0") if terminal is None else ("terminal", str(terminal.rows), str(terminal.columns))
        texts = [
            self._launcher.workdir,
            *size,
            str(len(env)),
            *(f"{name}={value}" for name, value in env.items()),
            *words,
        ]
        if any("\0" in text for text in texts):
            raise PistageError(Code.INVALID, "no shell could be opened: a variable or an argument has a zero byte")
        data = b"".join(text.encode("utf-8", "surrogateescape") + b"\0" for text in texts)
        await self._launcher.pipes.write(_HEAD.pack(_START, len(data)) + data)
        first = await self.receive()
        if first.kind is not ShellAnswer.BEGUN:
            raise _error_of(first.packed())

    async def send(self, order: ShellFrame) -> None:
        """Send one message, such as the user's input, to the helper process that serves the debug shell."""
        await self._launcher.pipes.write(_HEAD.pack(order.kind.encode(), len(order.data)) + order.data)

    async def receive(self) -> ShellFrame:
        """Return the next message from the debug shell, such as a chunk of its output.

        Raises PistageError if the message reports an error, the data is invalid or the connection has closed.
        """
        await self._fill(_HEAD.size)
        letter, length = _HEAD.unpack_from(self._buffer)
        if length > DATA_BYTES_MAX:  # not a frame: for example, an error message from the engine
            raise _error_of(bytes(self._buffer))
        end = _HEAD.size + length
        await self._fill(end)
        answer = unpack_shell_frame(letter + self._buffer[_HEAD.size : end], ShellAnswer)
        del self._buffer[:end]
        if answer.kind is ShellAnswer.ERROR:
            raise _error_of(answer.data)
        return answer

    async def _fill(self, count: int) -> None:
        while len(self._buffer) < count:
            if not (more := await self._launcher.pipes.read()):
                raise ShellGoneError
            self._buffer += more


def _error_of(message: bytes) -> PistageError:
    printable = "".join(one if one.isprintable() else " " for one in message.decode(errors="replace"))
    text = " ".join(printable.split())
    return PistageError(Code.CONFLICT, f"no shell could be opened: {text[:_ERROR_CHARS_MAX]}")

"""The protocol between a user's client and the helper program (shell.c) that runs a debug shell in a step.

Each message, also called a frame, is one letter for its type followed by its data, and is sent as one binary WebSocket
message.

The client sends a ping every `limits.SHELL_PING_S`, so that each end notices when the other end is gone. The client
sends at most `WINDOW_BYTES` of unacknowledged input, so that control messages never wait behind input. Output is
throttled by socket backpressure.
"""

from __future__ import annotations

import json
from enum import StrEnum
from typing import Final, NamedTuple

from pistage.core.values.json_depth import bounded_loads
from pistage.errors import Code, PistageError

#: The path prefix, followed by the shell's id, to which an agent connects for a requested shell.
AGENT_SHELLS_PATH: Final = "/agent/v1/shells/"
#: The maximum size of a frame's data, excluding its letter.
DATA_BYTES_MAX: Final = 65_536
#: The maximum message size that a shell's WebSockets accept.
MESSAGE_BYTES_MAX: Final = 2 * DATA_BYTES_MAX
WINDOW_BYTES: Final = 4 * DATA_BYTES_MAX


class ShellOrder(StrEnum):
    """The types of message that a client sends to a debug shell: input, end of input, terminal resize and ping."""

    INPUT = "I"
    END_OF_INPUT = "Z"
    RESIZE = "R"  # the data is "ROWS COLUMNS"
    PING = "P"


class ShellAnswer(StrEnum):
    """The types of message that a client receives from a debug shell, such as its output.

    The first is always `BEGUN`, and the last is `EXIT` or `ERROR`.
    """

    BEGUN = "B"
    STDOUT = "1"  # also carries stderr if the shell has a terminal
    STDERR = "2"
    TAKEN = "T"  # acknowledges input: the data is the number of bytes consumed since the previous `TAKEN`
    PONG = "P"
    EXIT = "X"  # the data is the exit code
    ERROR = "E"  # problem+json as in the API, or a plain message from the supervisor


class ShellFrame(NamedTuple):
    """One message between a debug shell and its client, such as keyboard input, output or the exit code."""

    kind: ShellOrder | ShellAnswer
    data: bytes = b""

    @property
    def is_last(self) -> bool:
        return self.kind in {ShellAnswer.EXIT, ShellAnswer.ERROR}

    @property
    def is_activity(self) -> bool:
        """Return whether this debug shell message carries input or output.

        Only such messages keep the shell from counting as idle.
        """
        return self.kind in {ShellOrder.INPUT, ShellAnswer.STDOUT, ShellAnswer.STDERR}

    def packed(self) -> bytes:
        """Serialize this debug shell message for the WebSocket: one letter for the type, followed by the data."""
        return self.kind.encode() + self.data


def unpack_shell_frame(message: bytes, kinds: type[ShellOrder | ShellAnswer]) -> ShellFrame:
    """Parse a WebSocket message of the debug shell protocol.

    `kinds` is the enum of the message types that the sender may use.

    Raise `PistageError` (`invalid`) if the message is malformed or has another type.
    """
    letter = message[:1].decode("latin-1")
    data = message[1:]
    kind = next((one for one in kinds if one == letter), None)
    if kind is None or len(data) > DATA_BYTES_MAX or not _has_valid_numbers(kind, data):
        raise PistageError(Code.INVALID, f"invalid shell frame: {message[:40]!r}")
    return ShellFrame(kind, data)


def _has_valid_numbers(kind: ShellOrder | ShellAnswer, data: bytes) -> bool:
    """Return whether a message has the numbers that its type requires. Other types may carry any bytes."""
    count = {ShellOrder.RESIZE: 2, ShellAnswer.TAKEN: 1, ShellAnswer.EXIT: 1}.get(kind)
    if count is None:
        return True
    words = data.split(b" ")
    return len(words) == count and all(word.isdigit() and len(word) < 10 for word in words)


def error_frame(error: PistageError) -> ShellFrame:
    """Build the last message of a debug shell that ends with `error` instead of an exit code."""
    return ShellFrame(ShellAnswer.ERROR, json.dumps(error.to_problem()).encode())


def error_in(frame: ShellFrame) -> PistageError:
    """Extract the `PistageError` from the `ERROR` message with which a debug shell ended."""
    try:
        return PistageError.from_problem(bounded_loads(frame.data))
    except ValueError, AttributeError:
        return PistageError(Code.INTERNAL, "the shell has ended with an error that cannot be read")

"""The frames of a shell, from a person's client to the supervisor beside a step (shell.c) and back.

A frame is a letter and the rest. On a WebSocket it is one binary message. The client sends a ping every
`limits.SHELL_PING_S`, and no more than `WINDOW_BYTES` of input that is not taken. So orders never wait behind input,
and each end notices when the other is gone. Output is slowed down by the sockets (back-pressure).
"""

from __future__ import annotations

import json
from enum import StrEnum
from typing import Final, NamedTuple

from pistage.errors import Code, PistageError

#: Where an agent connects for the shell that it was asked for, before the id of that.
AGENT_SHELLS_PATH: Final = "/agent/v1/shells/"
#: Of a frame, without its letter.
DATA_BYTES_MAX: Final = 65_536
#: What the sockets of a shell accept.
MESSAGE_BYTES_MAX: Final = 2 * DATA_BYTES_MAX
WINDOW_BYTES: Final = 4 * DATA_BYTES_MAX


class ShellOrder(StrEnum):
    """What the client sends."""

    INPUT = "I"
    END_OF_INPUT = "Z"
    RESIZE = "R"  # ROWS COLUMNS
    PING = "P"


class ShellAnswer(StrEnum):
    """What the client is sent: `BEGUN` first, and `EXIT` or `ERROR` last."""

    BEGUN = "B"
    STDOUT = "1"  # with a terminal, all output
    STDERR = "2"
    TAKEN = "T"  # COUNT: so many more bytes of input are taken
    PONG = "P"
    EXIT = "X"  # CODE
    ERROR = "E"  # a problem in JSON, as the API has them; of the supervisor, a sentence


class ShellFrame(NamedTuple):
    """An order or an answer."""

    kind: ShellOrder | ShellAnswer
    data: bytes = b""

    @property
    def is_last(self) -> bool:
        return self.kind in {ShellAnswer.EXIT, ShellAnswer.ERROR}

    @property
    def is_activity(self) -> bool:
        """Whether a shell with such frames is not idle."""
        return self.kind in {ShellOrder.INPUT, ShellAnswer.STDOUT, ShellAnswer.STDERR}

    def packed(self) -> bytes:
        """As a message of a WebSocket."""
        return self.kind.encode() + self.data


def unpack_shell_frame(message: bytes, kinds: type[ShellOrder | ShellAnswer]) -> ShellFrame:
    """The frame in a message. PistageError `invalid` unless it is one of these kinds, and well-formed."""
    letter, data = message[:1].decode("latin-1"), message[1:]
    kind = next((one for one in kinds if one == letter), None)
    numbers = {ShellOrder.RESIZE: 2, ShellAnswer.TAKEN: 1, ShellAnswer.EXIT: 1}.get(kind, 0) if kind else 0
    words = data.split(b" ") if numbers else []
    are_numbers = len(words) == numbers and all(word.isdigit() and len(word) < 10 for word in words)
    if kind is None or len(data) > DATA_BYTES_MAX or not are_numbers:
        raise PistageError(Code.INVALID, f"not a frame of a shell: {message[:40]!r}")
    return ShellFrame(kind, data)


def error_frame(error: PistageError) -> ShellFrame:
    """The last frame of a shell that ends without an exit code."""
    return ShellFrame(ShellAnswer.ERROR, json.dumps(error.to_problem()).encode())


def error_in(frame: ShellFrame) -> PistageError:
    """What `error_frame` was given."""
    try:
        return PistageError.from_problem(json.loads(frame.data))
    except (ValueError, AttributeError, RecursionError):
        return PistageError(Code.INTERNAL, "the shell has ended with an error that cannot be read")

"""The frames between the agent and the supervisor in a container (attend.c): a letter, a length, and the rest.

Containers outlive the agent that made them, so a letter never changes its meaning.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from enum import StrEnum
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import FailureClass

_HEAD: Final = struct.Struct(">cI")
_ANSWER_BYTES_MAX: Final = 65_536


class SupervisorOrder(StrEnum):
    """What the supervisor is told, with the words that follow."""

    PING = "P"  # answered by CLOCK, once all orders before it are carried out
    LEASE = "L"  # UNTIL: commands may run until then, by the node's clock
    KILL = "K"  # end the pod, with all its commands
    DIRECTORIES = "I"  # OWNER DIRECTORY… -- OWN…, as for `init`
    USER = "U"  # USER: carry out the following as this user
    START = "S"  # COUNT VARIABLE… KEY NONCE DIRECTORY INPUT WORD…: start a command, unless that was done
    RUN = "R"  # under `keep`: as START, and then as WATCH; a byte comes when there is more output
    WATCH = "Z"  # under `keep`, KEY: answered by BEGUN, and then by single bytes until what runs the command ends
    FOLLOW = "F"  # KEY OFFSET OFFSET: send what a command prints
    SIGNAL = "T"  # SIGNAL KEY, as for `tell`
    VERB = "V"  # VERB WORD…: turn into `list`, `contents` or `who`
    DIRECTORY = "D"  # PATH
    LINK = "Y"  # PATH TARGET
    FILE = "W"  # PATH
    APPEND = "A"  # bytes of that file, and no words
    MODE = "M"  # PATH MODE SECONDS NANOSECONDS
    REMOVE = "X"  # PATH
    QUIT = "Q"


class SupervisorAnswer(StrEnum):
    """What the supervisor says."""

    CLOCK = "C"  # tenths of a second since the node's boot
    BEGUN = "B"  # the command that is to be followed has a spool
    UNKNOWN = "N"  # it has none; the pod may be over, as for OVER
    STDOUT = "1"
    STDERR = "2"
    GONE = "G"  # all is sent, and what ran the command has ended
    OVER = "O"  # all is sent, and no command runs in this container: expired, killed, stopped or restarted
    VERB = "V"  # what follows is the verb's, without frames
    ERROR = "E"  # an order has failed, and no more are carried out


class SupervisorFrame(NamedTuple):
    """An answer."""

    kind: SupervisorAnswer
    data: bytes


def order(kind: SupervisorOrder, *words: object) -> bytes:
    """An order with words; ExecutionError for one that no process can be given."""
    encoded = [str(word).encode("utf-8", "surrogateescape") for word in words]
    if any(b"\0" in word for word in encoded):
        raise ExecutionError(FailureClass.FAILURE, "a variable, a word or a path of it has a zero byte")
    return frame(kind, b"".join(word + b"\0" for word in encoded))


def frame(kind: SupervisorOrder | SupervisorAnswer, data: bytes | bytearray | memoryview) -> bytes:
    """A frame with these bytes."""
    return _HEAD.pack(kind.encode(), len(data)) + data


class FrameReader:
    """Cuts what the supervisor prints into frames. `broken` makes the error for anything else."""

    def __init__(self, broken: Callable[[str], Exception]) -> None:
        self._broken = broken
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> None:
        """Take the next bytes."""
        self._buffer += data

    def next(self) -> SupervisorFrame | None:
        """The next frame, if it is whole. Raises for what is none, such as a message of a node."""
        if len(self._buffer) < _HEAD.size:
            return None
        letter, length = _HEAD.unpack_from(self._buffer)
        try:
            kind = SupervisorAnswer(letter.decode("latin-1"))
        except ValueError:
            kind = None
        if kind is None or length > _ANSWER_BYTES_MAX:
            raise self._broken(f"it says: {self._buffer[:200].decode(errors='replace')}")
        if len(self._buffer) < (end := _HEAD.size + length):
            return None
        data = bytes(self._buffer[_HEAD.size : end])
        del self._buffer[:end]
        return SupervisorFrame(kind, data)

    def rest(self) -> bytes:
        """All that was not read as frames."""
        rest, self._buffer = bytes(self._buffer), bytearray()
        return rest

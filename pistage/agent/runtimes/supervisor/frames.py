"""The framing protocol between the agent and the supervisor in a container (attend.c).

A frame consists of a type letter, a length and a payload. Containers outlive the agent that created them, so the
meaning of a letter must never change.

The supervisor is a small C program that runs the commands of steps. It saves each command's output in "spool" files,
and the "runner" is its process that writes them. It accepts requests in three modes:

- `attend` executes requests from its stdin.
- `obey` executes a single request from its stdin.
- `keep` is process 1 of a container in the oci runtime, and executes the requests of each connection to its socket.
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
    """The type of a request to the supervisor ("order" in identifiers).

    The comments list each request's arguments in capitals, where `…` means any number of them. KEY is a command's id.
    """

    PING = "P"  # responds with CLOCK once all earlier requests have been executed
    LEASE = "L"  # UNTIL: commands may run until this time on the node's clock
    KILL = "K"  # terminate the pod and all its commands
    # OWNER DIRECTORY… -- OWN…: create directories for the user OWNER. DIRECTORY… are working directories, which are
    # created if they are missing. OWN… are directories such as volumes, which are given to OWNER.
    DIRECTORIES = "I"
    USER = "U"  # USER: execute the following requests as this user
    # COUNT VARIABLE… KEY NONCE DIRECTORY INPUT WORD…: start the command line WORD… at most once. It runs in DIRECTORY,
    # with COUNT variables and the file INPUT as its stdin. NONCE is repeated in the marker that ends its output.
    START = "S"
    EXEC = "E"  # only in `obey` mode: takes the arguments of START, and continues like the supervisor's `run` command
    RUN = "R"  # only in the supervisor's `keep` mode: START followed by WATCH
    # Only in `keep` mode. Takes KEY, and responds with `BEGUN`, then with single bytes that signal new output until the
    # runner exits.
    WATCH = "Z"
    FOLLOW = "F"  # KEY OFFSET OFFSET: stream a command's stdout and stderr from these offsets
    SIGNAL = "T"  # SIGNAL KEY: send the signal TERM or KILL to every process of a command
    VERB = "V"  # VERB WORD…: switch to the `list`, `contents` or `who` command
    OWNER = "O"  # USER: give the following files to this user; the supervisors of version 0.4 lack it
    DIRECTORY = "D"  # PATH: create a directory
    LINK = "Y"  # PATH TARGET [SECONDS NANOSECONDS]: create a symbolic link, optionally with this modification time
    FILE = "W"  # PATH: start writing a file
    APPEND = "A"  # raw bytes to append to that file
    MODE = "M"  # PATH MODE SECONDS NANOSECONDS: set the permissions and the modification time
    REMOVE = "X"  # PATH
    QUIT = "Q"


class SupervisorAnswer(StrEnum):
    """The type of a response frame from the supervisor."""

    CLOCK = "C"  # tenths of a second since the node booted
    BEGUN = "B"  # the requested command has a spool file
    UNKNOWN = "N"  # the requested command has no spool file; the pod may have finished, as for OVER
    STDOUT = "1"
    STDERR = "2"
    GONE = "G"  # all output is sent, and the command's runner has exited
    OVER = "O"  # all output is sent; the container expired, or was killed, stopped or restarted
    VERB = "V"  # the file command's unframed output follows
    ERROR = "E"  # a request failed, and no further requests are executed


class SupervisorFrame(NamedTuple):
    """A response frame from the supervisor."""

    kind: SupervisorAnswer
    data: bytes


def order(kind: SupervisorOrder, *words: object) -> bytes:
    """Encode a request to the step supervisor, of the type `kind` and with the arguments `words`.

    Raises ExecutionError if an argument contains a NUL byte.
    """
    return frame(kind, encode_words(*words))


def encode_words(*words: object) -> bytes:
    """Encode the arguments of a request, each followed by a NUL byte."""
    template = "%s\0" * len(words)
    text = template % words
    if text.count("\0") > len(words):
        raise ExecutionError(FailureClass.FAILURE, "a variable, an argument or a path has a zero byte")
    return text.encode("utf-8", "surrogateescape")


def frame(kind: SupervisorOrder | SupervisorAnswer, data: bytes | bytearray | memoryview) -> bytes:
    """Encode one message of the protocol between agent and step supervisor: the type letter `kind`, the length, and
    then `data`.
    """
    return _HEAD.pack(kind.encode(), len(data)) + data


class FrameReader:
    """Splits the byte stream from the step supervisor into its response messages ("frames").

    Each has a type letter, a length and a payload. For invalid data, the callback `broken` builds the exception to
    raise.
    """

    def __init__(self, broken: Callable[[str], Exception]) -> None:
        self._broken = broken
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> None:
        """Append received bytes to the buffer."""
        self._buffer += data

    def next(self) -> SupervisorFrame | None:
        """Return the next message from the buffer, or None if it has not fully arrived.

        Raises an error if the data is not a valid message, for example if a Kubernetes node sent error text instead.
        """
        if len(self._buffer) < _HEAD.size:
            return None
        letter, length = _HEAD.unpack_from(self._buffer)
        try:
            kind = SupervisorAnswer(letter.decode("latin-1"))
        except ValueError:
            kind = None
        if kind is None or length > _ANSWER_BYTES_MAX:
            raise self._broken(f"unexpected output: {self._buffer[:200].decode(errors='replace')}")
        end = _HEAD.size + length
        if len(self._buffer) < end:
            return None
        data = bytes(self._buffer[_HEAD.size : end])
        del self._buffer[:end]
        return SupervisorFrame(kind, data)

    def rest(self) -> bytes:
        """Empty the buffer, and return the received bytes that have not been parsed as messages."""
        rest = bytes(self._buffer)
        self._buffer = bytearray()
        return rest

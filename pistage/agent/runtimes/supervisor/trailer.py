"""Finds a command's exit code in its output, where the step supervisor appends a marker ("trailer").

The marker is needed in a container that runs several commands. It contains a "nonce", a random-looking string that the
step is not told, so that ordinary output is not mistaken for the marker.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Exit, Sink
from pistage.core.usage import StepUsage

_USAGE: Final = re.compile(rb"([0-9]{1,10}),([0-9]{1,10})")
#: The trailer's content after the marker, such as `137:oom:250,1024` and a newline; see `exit_in`. A step that
#: discovers the nonce may print anything there, and whatever does not match counts as output.
_STATUS: Final = re.compile(rb"([0-9]{1,3}(?::[0-9a-z:,]{0,60})?)\n")
_STATUS_BYTES_MAX: Final = 64


def exit_in(line: bytes) -> Exit:
    """Parse the exit status that the step supervisor reports for a command, `CODE[:oom][:blank][:HUNDREDTHS,KIB]`.

    `oom` marks an out-of-memory kill, and `blank` an empty $PISTAGE_SUMMARY. HUNDREDTHS is the CPU time in hundredths
    of a second, and KIB is the memory usage.
    """
    code, *notes = line.split(b":")
    used = _USAGE.fullmatch(notes[-1]) if notes else None
    usage = StepUsage(cpu_ms=10 * int(used[1]), memory_bytes=1024 * int(used[2])) if used else None
    return Exit(code=int(code), is_oom=b"oom" in notes, usage=usage, may_have_summary=b"blank" not in notes)


def exit_of(scanners: Mapping[int, TrailerScanner]) -> Exit | None:
    """Return a command's exit status, or None until both stdout and stderr have delivered their end markers
    (trailers).
    """
    return None if scanners[STDERR].exit is None else scanners[STDOUT].exit


class TrailerReader:
    """Copies a command's stdout and stderr to the log `sink`, and extracts the command's exit status.

    The status is in the trailer, a marker at the end of the output that is not copied. The caller must feed each stream
    from the byte position in the attribute `offsets`. That position starts at the length that the sink already has, or
    at 0 with `is_from_start`. If the connection breaks, create a new reader. No output is lost: the new reader re-reads
    any bytes that the old reader withheld as a possible trailer.
    """

    def __init__(self, nonce: str, sink: Sink, *, is_from_start: bool = False) -> None:
        self.sink = sink
        self.scanners = {stream: TrailerScanner(nonce) for stream in (STDOUT, STDERR)}
        self.offsets = {stream: 0 if is_from_start else sink.length_of(stream) for stream in self.scanners}

    @property
    def exit(self) -> Exit | None:
        return exit_of(self.scanners)

    async def feed(self, stream: int, chunk: bytes) -> None:
        """Write the next chunk of stdout or stderr to the sink, omitting the final marker that carries the exit
        status.
        """
        await self._write(stream, self.scanners[stream].feed(chunk))

    async def flush(self) -> None:
        """Write to the sink the last bytes that were withheld because they might have started an exit status marker.

        Call this only once no more output can ever arrive.
        """
        for stream, scanner in self.scanners.items():
            await self._write(stream, scanner.rest())

    async def _write(self, stream: int, text: bytes) -> None:
        if text:
            await self.sink.write(stream, self.offsets[stream], text)
            self.offsets[stream] += len(text)


class TrailerScanner:
    """Scans a command's stdout or stderr for the trailer, the final marker with the exit code.

    The trailer is the byte 0x01, then `<nonce>:<code>`, then a newline. The code is followed by `:oom` if the kernel
    OOM-killed a process during the command. The resource usage may follow too. A trailer can span two chunks, so the
    scanner withholds bytes that could be the start of a trailer.
    """

    def __init__(self, nonce: str) -> None:
        self._mark = b"\x01" + nonce.encode() + b":"
        self._held = b""
        self.exit: Exit | None = None

    @property
    def code(self) -> int | None:
        """Return the command's exit code, or None until the marker that carries it has appeared in the stream."""
        return None if self.exit is None else self.exit.code

    @property
    def is_oom(self) -> bool:
        return self.exit is not None and self.exit.is_oom

    @property
    def usage(self) -> StepUsage | None:
        return None if self.exit is None else self.exit.usage

    def feed(self, chunk: bytes) -> bytes:
        """Scan the next chunk of a stream, and return the bytes that are command output and not part of the exit status
        marker.

        Bytes that may start the marker are withheld until the next call. Once the marker has been found, the result is
        always b"".
        """
        if self.code is not None:
            return b""
        text = self._held + chunk
        at = text.find(self._mark)
        while at >= 0:
            if found := _STATUS.match(text, at + len(self._mark)):
                self.exit = exit_in(found[1])
                self._held = b""
                return text[:at]
            at = text.find(self._mark, at + 1)
        held_from = self._incomplete_trailer_at(text)
        self._held = text[held_from:]
        return text[:held_from]

    def rest(self) -> bytes:
        """Return and clear the bytes that were withheld because they might have started the exit status marker.

        If the stream ended without that marker, they are ordinary output.
        """
        held, self._held = self._held, b""
        return held

    def _incomplete_trailer_at(self, text: bytes) -> int:
        """Return the offset of a trailer that the next chunk may complete, or the length of `text` if there is none.

        That is either a whole marker whose status is still arriving, or the first part of a marker.
        """
        trailer_bytes_max = len(self._mark) + _STATUS_BYTES_MAX
        at = text.rfind(self._mark, max(0, len(text) - trailer_bytes_max))
        return at if at >= 0 else self._partial_mark_at(text)

    def _partial_mark_at(self, text: bytes) -> int:
        """Return the offset from which the end of `text` could be the start of the marker that ends a command's output.

        Return the length of `text` if no partial marker is there.
        """
        first_byte = self._mark[:1]
        partial_bytes_max = len(self._mark) - 1
        at = text.find(first_byte, max(0, len(text) - partial_bytes_max))
        while at >= 0:
            if self._mark.startswith(text[at:]):
                return at
            at = text.find(first_byte, at + 1)
        return len(text)

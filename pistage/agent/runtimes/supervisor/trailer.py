"""Trailers: mark the end of a command's output in a shared container, and hold its exit code."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Exit, Sink
from pistage.core.usage import StepUsage

_USAGE: Final = re.compile(rb"([0-9]{1,10}),([0-9]{1,10})")
#: What follows the mark. A step that has found out the nonce may print anything there, and that is only output.
_TOLD: Final = re.compile(rb"([0-9]{1,3}(?::[0-9a-z:,]{0,60})?)\n")
_TOLD_BYTES_MAX: Final = 64


def exit_in(line: bytes) -> Exit:
    """How a command ended, as the supervisor says it: `CODE[:oom][:HUNDREDTHS,KIB]`."""
    code, *notes = line.split(b":")
    used = _USAGE.fullmatch(notes[-1]) if notes else None
    usage = StepUsage(cpu_ms=10 * int(used[1]), memory_bytes=1024 * int(used[2])) if used else None
    return Exit(code=int(code), is_oom=b"oom" in notes, usage=usage)


def exit_of(scanners: Mapping[int, TrailerScanner]) -> Exit | None:
    """How a command ended, once both of its streams have had their trailers."""
    return None if scanners[STDERR].exit is None else scanners[STDOUT].exit


class TrailerReader:
    """Passes both streams of a command on to a sink, up to their trailers.

    Feed each stream from its entry in `offsets` on: where the sink stands, or 0 if it `is_from_start`. If the source
    breaks, take a new reader: it gets again what this one holds back.
    """

    def __init__(self, nonce: str, sink: Sink, *, is_from_start: bool = False) -> None:
        self._sink = sink
        self.scanners = {stream: TrailerScanner(nonce) for stream in (STDOUT, STDERR)}
        self.offsets = {stream: 0 if is_from_start else sink.length_of(stream) for stream in self.scanners}

    @property
    def exit(self) -> Exit | None:
        return exit_of(self.scanners)

    async def feed(self, stream: int, chunk: bytes) -> None:
        """Take the next bytes of a stream."""
        await self._write(stream, self.scanners[stream].feed(chunk))

    async def flush(self) -> None:
        """Pass on what looked like the beginning of a trailer. Call it only when the streams have ended for good."""
        for stream, scanner in self.scanners.items():
            await self._write(stream, scanner.rest())

    async def _write(self, stream: int, text: bytes) -> None:
        if text:
            await self._sink.write(stream, self.offsets[stream], text)
            self.offsets[stream] += len(text)


class TrailerScanner:
    """Passes a stream on up to its trailer, `\\x01<nonce>:<code>\\n`; the possible beginning of one is held back.

    The code may be followed by `:oom`, if the kernel killed a process for memory meanwhile, and by the usage.
    """

    def __init__(self, nonce: str) -> None:
        self._mark = b"\x01" + nonce.encode() + b":"
        self._held = b""
        self.exit: Exit | None = None

    @property
    def code(self) -> int | None:
        """The exit code, once the trailer has arrived."""
        return None if self.exit is None else self.exit.code

    @property
    def is_oom(self) -> bool:
        return self.exit is not None and self.exit.is_oom

    @property
    def usage(self) -> StepUsage | None:
        return None if self.exit is None else self.exit.usage

    def feed(self, chunk: bytes) -> bytes:
        """The bytes that are certainly output; b"" once the trailer has arrived."""
        if self.code is not None:
            return b""
        text = self._held + chunk
        at = -1
        while (at := text.find(self._mark, at + 1)) >= 0:
            if found := _TOLD.match(text, at + len(self._mark)):
                self.exit, self._held = exit_in(found[1]), b""
                return text[:at]
        at = text.rfind(self._mark, max(0, len(text) - len(self._mark) - _TOLD_BYTES_MAX))
        keep = at if at >= 0 else self._may_begin(text)
        self._held = text[keep:]
        return text[:keep]

    def rest(self) -> bytes:
        """What was held back. It is output if the stream has ended without a trailer."""
        held, self._held = self._held, b""
        return held

    def _may_begin(self, text: bytes) -> int:
        """The position where a trailer may begin that extends beyond the end of `text`."""
        at = text.find(self._mark[:1], max(0, len(text) - len(self._mark) + 1))
        while at >= 0:
            if self._mark.startswith(text[at:]):
                return at
            at = text.find(self._mark[:1], at + 1)
        return len(text)

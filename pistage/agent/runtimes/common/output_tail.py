"""Captures the end of the output of auxiliary commands, such as a package installer or a service's health check."""

from __future__ import annotations

from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT

_TAIL_BYTES: Final = 8_192


class OutputTail:
    """A `Sink` that retains the last bytes of stdout and stderr combined, for use in an error message."""

    is_discarding = False

    def __init__(self) -> None:
        self.text = b""
        self._lengths = {STDOUT: 0, STDERR: 0}

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self._lengths[stream] = offset + len(chunk)
        self.text = (self.text + chunk)[-_TAIL_BYTES:]

    def length_of(self, stream: int) -> int:
        return self._lengths[stream]

    async def note_gap(self, stream: int, offset: int) -> None:
        """Ignore a report that some output was lost.

        This sink only retains an excerpt for error messages, and marks no gaps.
        """

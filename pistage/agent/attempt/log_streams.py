"""Sends one stream of a step's log to the outbox, and keeps its length, checksum and last bytes."""

from __future__ import annotations

import hashlib

from pistage.agent.logs.outbox import Outbox, StreamKey
from pistage.core import limits
from pistage.core.model import StreamEnd

_TAIL_BYTES = 1_000  # the end of the log that is searched for failure hints
_UNKNOWN_CHECKSUM = ""


class SentStream:
    """The masked stdout or stderr of all of a step's commands."""

    def __init__(self, outbox: Outbox, key: StreamKey, *, is_new: bool) -> None:
        self._outbox = outbox
        self.key = key
        self.length = 0  # bytes sent for all commands
        self.tail = b""  # the last bytes sent
        self.tail_bytes = _TAIL_BYTES
        self._digest = hashlib.sha256()
        self._is_hashed = True  # whether `_digest` covers all bytes sent
        outbox.open(key, is_new=is_new)

    def skip_to(self, kept: tuple[int, int], tail: bytes) -> None:
        """Continue after the output of an earlier agent process.

        `kept` is the length of that output, and how many of its bytes are recorded as missing.
        """
        self._outbox.open(self.key, is_new=False, kept=kept)
        kept_length, _missing = kept
        self.length = kept_length
        self.tail = tail
        self._is_hashed = self.length == 0

    async def send(self, data: bytes, arrived_at: int | None = None) -> None:
        """Append masked output. `arrived_at` is the time at which delayed output was read, in Unix milliseconds."""
        recent = self.tail + data[-self.tail_bytes :]
        self.tail = recent[-self.tail_bytes :]
        for at in range(0, len(data), limits.FRAME_BYTES_MAX):
            part = data[at : at + limits.FRAME_BYTES_MAX]
            await self._outbox.put(self.key, self.length, part, at=arrived_at)
            self.length += len(part)
            self._digest.update(part)

    def end(self) -> StreamEnd:
        """Return the final length and checksum. Bytes that the master has not acknowledged count as missing."""
        acknowledged, missing = self._outbox.kept_of(self.key)
        if acknowledged > self.length:
            # An earlier agent process sent more output than this process has seen, so the checksum is unknown.
            return StreamEnd(length=acknowledged, sha256=_UNKNOWN_CHECKSUM, missing=missing)
        missing += self.length - acknowledged
        sha256 = self._digest.hexdigest() if self._is_hashed else _UNKNOWN_CHECKSUM
        return StreamEnd(length=self.length, sha256=sha256, missing=missing)

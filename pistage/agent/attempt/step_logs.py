"""Captures one step's stdout and stderr: masks secrets, counts and hashes the bytes, and sends them.

The runtime reports positions within the raw output of a single command ("engine offsets"). The masters expect positions
within the masked output of all the step's commands, concatenated ("stream offsets"). This module translates engine
offsets into stream offsets, and passes the data to the send buffer (the outbox).
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from functools import partial

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.logs.masking import MASK, Masker, Masks
from pistage.agent.logs.outbox import Outbox, StreamKey
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.logs.workflow_commands import ADD_MASK, CommandLine, CommandScanner
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.core import limits
from pistage.core.model import StreamEnd
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen
from pistage.wire import GapReason, now_ms

_TAIL_BYTES = 1_000  # the end of the log that is searched for failure hints

_Piece = bytes | CommandLine


class StepLogPosition(Frozen):
    """A position in a step's log, from which a restarted agent can continue writing the log.

    `commands` is the number of commands that the step had run, including retries and hooks. `kept` is how much of the
    log the master had stored by then. `kept` and `last_bytes` each have one element for stdout and one for stderr.
    """

    commands: int
    kept: tuple[tuple[int, int], ...]  # (length, missing bytes) of each stream
    last_bytes: tuple[bytes, ...]


class StepOutput:
    """Captures one step's stdout and stderr, masks secrets in them, and sends them to the master.

    A step may run several commands, such as retries and hooks. Their output is appended to the same two logs.
    """

    is_discarding = False

    def __init__(
        self, outbox: Outbox, attempt_id: str, step: str, *, is_new: bool, masks: Masks, added: AddedMasks | None = None
    ) -> None:
        self._outbox = outbox
        self.masks = masks  # without added values; a change applies from the next command on
        self._added = added  # without it, workflow commands are ordinary output
        self.on_annotation: Callable[[CommandLine, Masks], None] | None = None
        self.delay: OutputDelay | None = None  # with one, the caller must run `release_delayed` during a command
        self.tail_bytes = _TAIL_BYTES
        self.on_output: Callable[[int, bytes], None] | None = None  # receives each stream's chunks, before masking
        self.commands = 0  # commands started or reattached so far
        self.is_cut_off = False  # the end of a command's output may be missing
        self.has_gaps = False  # output is missing from the middle of any command, including earlier ones
        self._streams = {number: _Stream(StreamKey(attempt_id, step, number)) for number in (STDOUT, STDERR)}
        for stream in self._streams.values():
            outbox.open(stream.key, is_new=is_new)
            if added is not None:
                added.streams.add(stream)

    @property
    def keys(self) -> Iterable[StreamKey]:
        return [stream.key for stream in self._streams.values()]

    def begin_part(self) -> None:
        """Prepare to capture the output of the step's next command, such as a retry or a hook, by resetting the byte
        counts and the secret masking.
        """
        for stream in self._streams.values():
            stream.taken, stream.gap_at = 0, -1
            stream.masker = Masker(self.masks) if self.masks else None
            stream.scanner, stream.added_count, stream.position = CommandScanner(), 0, (self.commands, 0)
            stream.scanned = 0

    async def end_part(self) -> None:
        """Finish capturing the output of the step's current command.

        Its last bytes, withheld in case they were the start of a secret, are now sent.
        """
        for stream in self._streams.values():
            async with stream.lock:
                await self._accept(stream, stream.scanner.finish(), 0)
        await self._flush_delay()
        for stream in self._streams.values():
            async with stream.lock:
                await self._flush_masker(stream)
        if self._added is not None:
            await self._added.refresh()

    async def release_delayed(self) -> None:
        """Send delayed output once it is due. Cancel this only after `end_part`."""
        if self.delay is not None:
            await self.delay.send_when_due()

    async def place(self) -> StepLogPosition:
        """Wait until the master has stored the step's log so far, and return the log's end position.

        A restarted agent can continue the log from that position. Call this only while none of the step's commands is
        running.
        """
        await self.kept()
        return StepLogPosition(
            commands=self.commands,
            kept=tuple(self._outbox.kept_of(key) for key in self.keys),
            last_bytes=tuple(stream.tail[-1:] for stream in self._streams.values()),
        )

    def skip_to(self, place: StepLogPosition) -> None:
        """Continue the step's log after an agent restart, from the position `place` that the previous process saved.

        Call this before writing any output.
        """
        self.commands = place.commands
        for stream, kept, last in zip(self._streams.values(), place.kept, place.last_bytes, strict=True):
            self._outbox.open(stream.key, is_new=False, kept=kept)
            stream.length, stream.tail, stream.is_hashed = kept[0], last, not kept[0]

    async def say(self, line: str) -> None:
        """Insert a line from Pistage itself into the step's stderr log, between two of the step's commands.

        This waits until the master has stored the line, so that readers see it before the next command's output.
        """
        for stream in self._streams.values():
            if stream.tail[-1:] not in {b"", b"\n"}:
                await self._send(stream, b"\n")
        await self._send(self._streams[STDERR], f"{self.masks.in_text(line)}\n".encode())
        await self.kept()
        for key in self.keys:
            self._outbox.reopen(key)

    def length_of(self, stream: int) -> int:
        """Return how many bytes of stdout or stderr (`stream`) have been captured so far from the step's current
        command, before masking.
        """
        return self._streams[stream].taken

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        """Add a chunk of the current command's stdout or stderr to the step's log, with secrets masked.

        `offset` is the chunk's position in the command's output. Bytes that were already captured are skipped. Raises
        ExecutionError if bytes before `offset` are missing.
        """
        target = self._streams[stream]
        async with target.lock:
            skipped = target.taken - offset
            if skipped < 0:
                raise ExecutionError(FailureClass.LOST, f"the container engine lost {-skipped} bytes of the step's log")
            fresh = chunk[skipped:] if skipped else chunk
            target.taken += len(fresh)
            if self.on_output is not None:
                self.on_output(stream, fresh)
            if self._added is None:
                await self._send_masked(target, fresh)
            else:
                await self._accept(target, target.scanner.feed(fresh), len(fresh))

    async def note_gap(self, stream: int, offset: int) -> None:
        """Mark in the step's log that output may be missing because the container engine was unreachable.

        `offset` is the number of bytes that the command had printed by then. A second call for the same offset is
        ignored.
        """
        target = self._streams[stream]
        async with target.lock:
            if target.gap_at < offset == target.taken:
                target.gap_at, self.has_gaps = offset, True
                await self._flush_delay()
                # The gap is placed before any bytes that the masker is withholding, so that the stream is identical for
                # an agent process that sees no gap.
                self._outbox.note_gap(target.key, target.length, GapReason.ENGINE)

    async def complete(self, *, commands: int) -> None:
        """Finish the step's log, and wait until the master has stored it.

        If the agent did not read all of the step's output, the log ends with a marker for missing output. `commands` is
        the number of commands that the step has started, including retries and hooks. If the output of fewer commands
        was captured, the marker is added too.
        """
        await self.kept()
        is_behind = any(self._outbox.kept_of(stream.key)[0] > stream.length for stream in self._streams.values())
        if self.is_cut_off or is_behind or self.commands < commands:
            await self.note_cut_off()
            await self.kept()

    async def note_cut_off(self) -> None:
        """Add a marker to the end of the step's log to show that further output may be missing."""
        await self.kept()  # only the master knows the streams' full length
        ends = {key: self._outbox.kept_of(key)[0] for key in self.keys}
        for key in [key for key, end in ends.items() if end] or list(ends)[:1]:
            self._outbox.note_gap(key, ends[key], GapReason.ENGINE)

    def last_words(self) -> str:
        """Return the end of the step's stderr as a string, for diagnosing why the step failed."""
        return self._streams[STDERR].tail.decode(errors="replace")

    async def _accept(self, target: _Stream, pieces: Iterable[_Piece], size: int) -> None:
        """Send or delay the `pieces` of a chunk of `size` bytes. An `add-mask` line never waits for delayed output."""
        scanned = await self._with_masks_added(target, pieces)
        if self.delay is None:
            await self._take(target, scanned)
        elif any(scanned):
            await self.delay.add(target.key.stream, size, partial(self._take_delayed, target, scanned, now_ms()))

    async def _with_masks_added(self, target: _Stream, pieces: Iterable[_Piece]) -> list[_Piece]:
        """Add the value of each `add-mask` line to the masks. Return `pieces`, up to a line that exceeds a limit."""
        scanned: list[_Piece] = []
        for piece in pieces:
            if self._added is None or self._added.has_overflowed:
                break
            scanned.append(piece)
            if isinstance(piece, bytes):
                target.scanned += len(piece)
            elif piece.name == ADD_MASK:
                self._added.add(piece, target, target.scanned)
                target.ends_at_overflow = self._added.has_overflowed
            else:
                await asyncio.sleep(0)  # a chunk may have thousands of annotations
        return scanned

    async def _flush_delay(self) -> None:
        if self.delay is not None:
            await self.delay.flush()

    async def _take_delayed(self, target: _Stream, pieces: Iterable[_Piece], at: int) -> None:
        """Send delayed output, unless it may have overtaken an `add-mask` line whose value could not be masked."""
        if target.ends_at_overflow or not (self._added and self._added.has_overflowed):
            target.arrived_at = at
            await self._take(target, pieces)
            target.arrived_at = None

    async def _take(self, target: _Stream, pieces: Iterable[_Piece]) -> None:
        """Send the output among `pieces`, and report the annotations."""
        for piece in pieces:
            if isinstance(piece, bytes):
                await self._send_masked(target, piece)
            elif piece.name == ADD_MASK:
                await self._flush_masker(target)
                await self._send(target, b"::add-mask::" + MASK + piece.end)
            elif self.on_annotation is not None and self._added is not None:
                self.on_annotation(piece, await self._added.masks(self.masks))

    async def _send_masked(self, target: _Stream, data: bytes) -> None:
        """Mask and send `data`. Each added value is masked from the position that was recorded for it."""
        while data:
            count, length = self._added.due_at(target) if self._added else (0, None)
            if self._added and count != target.added_count:
                masks = await self._added.masks(self.masks, count)
                target.masker = target.masker or Masker(masks)
                target.masker.masks, target.added_count = masks, count
                continue  # more values may have been added in the meantime
            piece, data = (data, b"") if length is None else (data[:length], data[length:])
            target.position = (target.position[0], target.position[1] + len(piece))
            await self._send(target, target.masker.feed(piece) if target.masker is not None else piece)

    async def _flush_masker(self, target: _Stream) -> None:
        if target.masker is not None:
            await self._send(target, target.masker.finish())

    async def _send(self, target: _Stream, data: bytes) -> None:
        target.tail = (target.tail + data[-self.tail_bytes :])[-self.tail_bytes :]
        for at in range(0, len(data), limits.FRAME_BYTES_MAX):
            part = data[at : at + limits.FRAME_BYTES_MAX]
            await self._outbox.put(target.key, target.length, part, at=target.arrived_at)
            target.length += len(part)
            target.digest.update(part)

    async def kept(self) -> None:
        """End the step's stdout and stderr logs, and wait until the master has stored them.

        For a log that exceeds the size limit, wait only for the part that the master accepts. Raises OutputRefusedError
        if the master rejects either log.
        """
        for key in self.keys:
            self._outbox.end(key)
        for key in self.keys:
            await self._outbox.kept(key)

    def ends(self) -> tuple[StreamEnd, StreamEnd]:
        """Return the totals of the step's stdout and of its stderr: for each, the length, the checksum and the number
        of bytes missing from the log.
        """
        stdout, stderr = (self._end(self._streams[number]) for number in (STDOUT, STDERR))
        return stdout, stderr

    def _end(self, stream: _Stream) -> StreamEnd:
        kept_to, missing = self._outbox.kept_of(stream.key)
        if kept_to > stream.length:
            # An earlier agent process read more than this one could re-read, so the checksum is unknown.
            return StreamEnd(length=kept_to, sha256="", missing=missing)
        missing += stream.length - kept_to
        sha256 = stream.digest.hexdigest() if stream.is_hashed else ""
        return StreamEnd(length=stream.length, sha256=sha256, missing=missing)


class _Stream:
    def __init__(self, key: StreamKey) -> None:
        self.key = key
        self.taken = 0  # bytes the current command has printed
        self.gap_at = -1  # offset of the latest gap in the current command's output
        self.length = 0  # bytes sent for all commands
        self.digest = hashlib.sha256()
        self.is_hashed = True  # whether `digest` covers all bytes sent
        self.tail = b""  # the last bytes sent
        self.masker: Masker | None = None
        self.scanner = CommandScanner()
        self.scanned = 0  # output of the current command that has left the scanner, and may still be delayed
        self.position = (0, 0)  # the number of the current command, and how much of its output has been masked
        self.added_count = 0  # how many added values the masker has
        self.arrived_at: int | None = None  # when the delayed output that is being sent arrived
        self.ends_at_overflow = False  # its last line is the `add-mask` line that exceeded a limit
        self.lock = asyncio.Lock()

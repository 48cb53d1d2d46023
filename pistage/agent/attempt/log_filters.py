"""Filters one stream of a step's output: masks secrets, and handles `::add-mask::` lines and annotations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.log_streams import SentStream
from pistage.agent.logs.masking import MASK, Masker, Masks
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.logs.workflow_commands import ADD_MASK, CommandLine, CommandScanner
from pistage.value import Mutable
from pistage.wire import now_ms

_Piece = bytes | CommandLine


class FilterSettings(Mutable):
    """The settings that the filters of a step's stdout and stderr share."""

    masks: Masks  # without added values; a change applies from the next command on
    on_annotation: Callable[[CommandLine, Masks], None] | None = None
    delay: OutputDelay | None = None  # with one, `StepOutput.release_delayed` must run during a command


class StreamFilter:
    """Passes raw output through the scanner of workflow commands, the delay and the masker, to `sent`.

    The scanner splits the output into pieces: plain bytes, and workflow command lines such as `::add-mask::VALUE`.
    `added` collects the values of those lines for the whole attempt, each with the position in every stream from which
    it is masked. Without `added`, workflow commands are ordinary output.

    The optional delay withholds the pieces briefly, so that an `add-mask` line on the step's other stream can still
    take effect. "Command" alone means one of the commands that the step runs.
    """

    def __init__(self, sent: SentStream, settings: FilterSettings, added: AddedMasks | None) -> None:
        self._sent = sent
        self._settings = settings
        self._added = added
        self.key = sent.key
        self.position = (0, 0)  # the number of the current command, and how much of its output has been masked
        self._masker: Masker | None = None
        self._scanner = CommandScanner()
        self._scanned = 0  # output of the current command that has left the scanner, and may still be delayed
        self._added_count = 0  # how many added values the masker has
        self._arrived_at: int | None = None  # when the delayed output that is being sent arrived
        self._ends_at_overflow = False  # the last line is the `add-mask` line that exceeded a limit
        if added is not None:
            added.streams.add(self)

    def begin_command(self, number: int) -> None:
        self._masker = Masker(self._settings.masks) if self._settings.masks else None
        self._scanner = CommandScanner()
        self._scanned = 0
        self._added_count = 0
        self.position = (number, 0)

    async def feed(self, chunk: bytes) -> None:
        if self._added is None:
            await self._send_masked(chunk)
        else:
            await self._accept(self._scanner.feed(chunk), len(chunk))

    async def flush_scanner(self) -> None:
        await self._accept(self._scanner.finish(), 0)

    async def flush_masker(self) -> None:
        if self._masker is not None:
            await self._send(self._masker.finish())

    async def _accept(self, pieces: Iterable[_Piece], size: int) -> None:
        """Send or delay the `pieces` of a chunk of `size` bytes. An `add-mask` line never waits for delayed output."""
        scanned = await self._with_masks_added(pieces)
        if self._settings.delay is None:
            await self._take(scanned)
        elif any(scanned):
            await self._settings.delay.add(self.key.stream, size, partial(self._take_delayed, scanned, now_ms()))

    async def _with_masks_added(self, pieces: Iterable[_Piece]) -> list[_Piece]:
        """Add the value of each `add-mask` line to the masks. Return `pieces`, up to a line that exceeds a limit."""
        scanned: list[_Piece] = []
        for piece in pieces:
            if self._added is None or self._added.has_overflowed:
                break
            scanned.append(piece)
            if isinstance(piece, bytes):
                self._scanned += len(piece)
            elif piece.name == ADD_MASK:
                self._added.add(piece, self, self._scanned)
                self._ends_at_overflow = self._added.has_overflowed
            else:
                await asyncio.sleep(0)  # a chunk may have thousands of annotations
        return scanned

    async def _take_delayed(self, pieces: Iterable[_Piece], at: int) -> None:
        """Send delayed output, unless it may have overtaken an `add-mask` line whose value could not be masked."""
        # The stream that has that line was cut off right after it, so its delayed output is known to come before it.
        if not self._ends_at_overflow and self._added and self._added.has_overflowed:
            return
        self._arrived_at = at
        await self._take(pieces)
        self._arrived_at = None

    async def _take(self, pieces: Iterable[_Piece]) -> None:
        """Send the output among `pieces`, and report the annotations."""
        for piece in pieces:
            if isinstance(piece, bytes):
                await self._send_masked(piece)
            elif piece.name == ADD_MASK:
                await self.flush_masker()
                await self._send(b"::add-mask::" + MASK + piece.end)
            elif self._settings.on_annotation is not None and self._added is not None:
                self._settings.on_annotation(piece, await self._added.masks(self._settings.masks))

    async def _send_masked(self, data: bytes) -> None:
        """Mask and send `data`. Each added value is masked from the position that was recorded for it."""
        while data:
            # `count` added values apply here. More apply after `length` bytes, unless that is None.
            count, length = self._added.due_at(self) if self._added else (0, None)
            if self._added and count != self._added_count:
                masks = await self._added.masks(self._settings.masks, count)
                self._masker = self._masker or Masker(masks)
                self._masker.masks = masks
                self._added_count = count
                continue  # more values may have been added in the meantime
            piece, data = (data, b"") if length is None else (data[:length], data[length:])
            command_number, offset = self.position
            self.position = (command_number, offset + len(piece))
            await self._send(self._masker.feed(piece) if self._masker is not None else piece)

    async def _send(self, data: bytes) -> None:
        await self._sent.send(data, self._arrived_at)

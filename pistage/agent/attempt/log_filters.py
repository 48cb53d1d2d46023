"""Filters one stream of a step's output: masks secrets, and handles `::add-mask::` lines and annotations.

A step runs one or more commands. Their output can contain workflow commands: lines such as `::add-mask::VALUE`, which
adds a value to mask, or `::warning::TEXT`, an annotation. The output passes through three stages:

1. The scanner splits it into pieces: plain bytes, and workflow commands.
2. An optional delay withholds the pieces briefly. An `add-mask` line on stdout can then still mask a value that arrived
   slightly earlier on stderr.
3. The masker replaces the secrets and the added values.
"""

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

    masks: Masks  # the secrets, without the values of `::add-mask::`; a change applies from the next command on
    on_annotation: Callable[[CommandLine, Masks], None] | None = None
    delay: OutputDelay | None = None  # if this is set, `StepOutput.release_delayed` must run alongside each command


class StreamFilter:
    """Filters a step's stdout or stderr, and passes the result to `sent`.

    `added` collects the `add-mask` values of the whole attempt. It overflows if a value exceeds its limits. That value
    cannot be masked, so all later output is discarded. Without `added`, the output is only masked.

    `added` reads `key` and `position`, to record from which byte of this stream each value is masked.
    """

    def __init__(self, sent: SentStream, settings: FilterSettings, added: AddedMasks | None) -> None:
        self._destination = sent
        self._settings = settings
        self._added_masks = added
        self.key = sent.key
        self.position = (0, 0)  # the number of the step's current command, and how much of its output has been masked
        self._scanner = CommandScanner()
        self._scanned_bytes = 0  # plain bytes only; ahead of `position` while output is delayed
        self._masker: Masker | None = None
        self._values_in_masker = 0  # how many of the added values the masker has
        self._arrived_at: int | None = None  # when the delayed output that is being sent arrived
        self._has_caused_overflow = False
        if added is not None:
            added.streams.add(self)

    def begin_command(self, number: int) -> None:
        """Start afresh for the output of the step's command `number`."""
        self._masker = Masker(self._settings.masks) if self._settings.masks else None
        self._scanner = CommandScanner()
        self._scanned_bytes = 0
        self._values_in_masker = 0
        self.position = (number, 0)

    async def feed(self, chunk: bytes) -> None:
        if self._added_masks is None:
            await self._send_masked(chunk)
        else:
            await self._process_pieces(self._scanner.feed(chunk), len(chunk))

    async def flush_scanner(self) -> None:
        await self._process_pieces(self._scanner.finish(), size=0)

    async def flush_masker(self) -> None:
        if self._masker is not None:
            await self._send(self._masker.finish())

    async def _process_pieces(self, pieces: Iterable[_Piece], size: int) -> None:
        """Handle the `pieces` of a chunk of `size` bytes: add their values to the masks, then send or delay them."""
        safe_pieces = await self._add_masks_from(pieces)
        if self._settings.delay is None:
            await self._send_pieces(safe_pieces)
        elif any(safe_pieces):  # empty pieces need not be delayed
            send_later = partial(self._send_delayed, safe_pieces, now_ms())
            await self._settings.delay.add(self.key.stream, size, send_later)

    async def _add_masks_from(self, pieces: Iterable[_Piece]) -> list[_Piece]:
        """Add the value of each `add-mask` line to the masks. Return `pieces`, without those after an overflow."""
        added_masks = self._added_masks
        safe_pieces: list[_Piece] = []
        for piece in pieces:
            if added_masks is None or added_masks.has_overflowed:
                break
            safe_pieces.append(piece)
            if isinstance(piece, bytes):
                self._scanned_bytes += len(piece)
            elif piece.name == ADD_MASK:
                added_masks.add(piece, source=self, offset=self._scanned_bytes)
                self._has_caused_overflow = added_masks.has_overflowed
            else:
                await asyncio.sleep(0)  # let other tasks run, because a chunk may have thousands of annotations
        return safe_pieces

    async def _send_delayed(self, pieces: Iterable[_Piece], arrived_at: int) -> None:
        """Send delayed output, or discard it if another stream has caused an overflow in the meantime.

        The order of output across streams is unknown, so these pieces might contain the value that could not be masked.
        The stream that caused the overflow is safe: all its delayed output was written before that `add-mask` line.
        """
        has_overflowed = self._added_masks is not None and self._added_masks.has_overflowed
        if has_overflowed and not self._has_caused_overflow:
            return
        self._arrived_at = arrived_at
        await self._send_pieces(pieces)
        self._arrived_at = None

    async def _send_pieces(self, pieces: Iterable[_Piece]) -> None:
        """Send the output among `pieces`, and report the annotations."""
        for piece in pieces:
            if isinstance(piece, bytes):
                await self._send_masked(piece)
            elif piece.name == ADD_MASK:
                await self.flush_masker()
                await self._send(b"::add-mask::" + MASK + piece.end)
            elif self._settings.on_annotation is not None and self._added_masks is not None:
                self._settings.on_annotation(piece, await self._added_masks.masks(self._settings.masks))

    async def _send_masked(self, data: bytes) -> None:
        """Mask and send `data`, split at each position from which another added value is masked.

        A restarted agent reads the output again, in other chunks. The split makes it produce exactly the same bytes.
        """
        while data:
            length = len(data)
            if self._added_masks is not None:
                value_count, bytes_until_next_value = self._added_masks.due_at(self)
                if value_count != self._values_in_masker:
                    await self._update_masker(self._added_masks, value_count)
                    continue  # more values may have been added in the meantime
                if bytes_until_next_value is not None:
                    length = bytes_until_next_value
            part, data = data[:length], data[length:]
            command_number, offset = self.position
            self.position = (command_number, offset + len(part))
            await self._send(self._masker.feed(part) if self._masker is not None else part)

    async def _update_masker(self, added_masks: AddedMasks, value_count: int) -> None:
        """Make the masker hide the secrets and the first `value_count` added values."""
        masks = await added_masks.masks(self._settings.masks, value_count)
        self._masker = self._masker or Masker(masks)
        self._masker.masks = masks
        self._values_in_masker = value_count

    async def _send(self, data: bytes) -> None:
        await self._destination.send(data, self._arrived_at)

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

    masks: Masks  # the secrets, without the values of `::add-mask::`; a change applies from the next command on
    on_annotation: Callable[[CommandLine, Masks], None] | None = None
    delay: OutputDelay | None = None  # if this is set, `StepOutput.release_delayed` must run alongside each command


class StreamFilter:
    """Filters a step's stdout or stderr in three stages, and passes the result to `sent`.

    1. The scanner splits the output into pieces: plain bytes, and workflow command lines such as `::add-mask::VALUE`.
    2. The optional delay withholds the pieces briefly. An `add-mask` line on stdout can then still mask a value that
       arrived slightly earlier on stderr.
    3. The masker replaces the secrets and the added values.

    `added` collects the values of the `add-mask` lines of the whole attempt. It "overflows" when a value exceeds its
    limits and cannot be masked, and all later output is then discarded. If `added` is None, only stage 3 runs.

    When a value is added, `added` records the `position` of each stream in `added.streams`, under the stream's `key`.
    The position (2, 100) means that the value is masked in that stream from byte 100 of command 2 onwards. This lets a
    restarted agent mask the same output in exactly the same way.

    "Command" alone means one of the commands that the step runs, not a workflow command.
    """

    def __init__(self, sent: SentStream, settings: FilterSettings, added: AddedMasks | None) -> None:
        self._sent = sent
        self._settings = settings
        self._added = added
        self.key = sent.key
        self.position = (0, 0)  # the number of the current command, and how much of its output has been masked
        self._masker: Masker | None = None
        self._scanner = CommandScanner()
        self._scanned = 0  # how many plain bytes of the current command have left the scanner
        self._added_count = 0  # how many added values the masker has
        self._arrived_at: int | None = None  # when the delayed output that is being sent arrived
        self._has_caused_overflow = False  # an `add-mask` line of this stream made `added` overflow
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
            await self._send_or_delay(self._scanner.feed(chunk), len(chunk))

    async def flush_scanner(self) -> None:
        await self._send_or_delay(self._scanner.finish(), size=0)

    async def flush_masker(self) -> None:
        if self._masker is not None:
            await self._send(self._masker.finish())

    async def _send_or_delay(self, pieces: Iterable[_Piece], size: int) -> None:
        """Send or delay the `pieces` of a chunk of `size` bytes. Values of `add-mask` lines are added at once."""
        scanned = await self._with_masks_added(pieces)
        if self._settings.delay is None:
            await self._send_pieces(scanned)
        elif any(scanned):  # empty pieces need not be delayed
            await self._settings.delay.add(self.key.stream, size, partial(self._send_delayed, scanned, now_ms()))

    async def _with_masks_added(self, pieces: Iterable[_Piece]) -> list[_Piece]:
        """Add the value of each `add-mask` line to the masks. Return `pieces`, without those after an overflow."""
        scanned: list[_Piece] = []
        for piece in pieces:
            if self._added is None or self._added.has_overflowed:
                break
            scanned.append(piece)
            if isinstance(piece, bytes):
                self._scanned += len(piece)
            elif piece.name == ADD_MASK:
                self._added.add(piece, self, self._scanned)
                self._has_caused_overflow = self._added.has_overflowed
            else:
                await asyncio.sleep(0)  # let other tasks run, because a chunk may have thousands of annotations
        return scanned

    async def _send_delayed(self, pieces: Iterable[_Piece], at: int) -> None:
        """Send delayed output that arrived at the time `at`, or discard it if another stream has caused an overflow.

        The order of output across streams is unknown, so these pieces might contain the value that could not be masked.
        The stream that caused the overflow is safe: all its delayed output was written before that `add-mask` line.
        """
        if self._added and self._added.has_overflowed and not self._has_caused_overflow:
            return
        self._arrived_at = at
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
            elif self._settings.on_annotation is not None and self._added is not None:
                self._settings.on_annotation(piece, await self._added.masks(self._settings.masks))

    async def _send_masked(self, data: bytes) -> None:
        """Mask and send `data`.

        An added value is masked only from the position at which it was added. If that is 100 bytes into `data`, the
        first 100 bytes are sent with the current masks, and the rest is sent with the value added to the masks.
        """
        while data:
            # The first `due_count` added values apply at `self.position`. The second number is None if no further value
            # is known to start in this command's output.
            due_count, bytes_until_next_value = self._added.due_at(self) if self._added else (0, None)
            if self._added and due_count != self._added_count:
                await self._update_masker(self._added, due_count)
                continue  # more values may have been added in the meantime
            length = len(data) if bytes_until_next_value is None else bytes_until_next_value
            piece, data = data[:length], data[length:]
            command_number, offset = self.position
            self.position = (command_number, offset + len(piece))
            await self._send(self._masker.feed(piece) if self._masker is not None else piece)

    async def _update_masker(self, added: AddedMasks, count: int) -> None:
        """Make the masker hide the secrets and the first `count` added values."""
        masks = await added.masks(self._settings.masks, count)
        self._masker = self._masker or Masker(masks)
        self._masker.masks = masks
        self._added_count = count

    async def _send(self, data: bytes) -> None:
        await self._sent.send(data, self._arrived_at)

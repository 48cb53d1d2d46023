"""Finds the start of the current line of a log stream by searching its index records backwards.

A stream is the stdout or stderr of one step, and has its own file. A run's index has one record for each piece of
output. In a record, `place` is the piece's offset in the stream's file, `kept` is its size in bytes, and `lines` is its
number of newlines. A record with a `gap` marks missing output. A block is a group of `BLOCK_RECORDS` records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path

from pistage.master.logs import index_blocks, run_index
from pistage.master.logs.index_blocks import BLOCK_RECORDS, block_of
from pistage.master.logs.reading.files import read_whole
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.value import Frozen


class LineStart(Frozen, kw_only=False):
    """The location of a log stream's last, unfinished line.

    It starts at offset `place` in the stream's file, and extends to the end of the data of the index record `last`.
    """

    place: int
    last: FrameRecord

    @property
    def length(self) -> int:
        """Return the length of the line so far, which is 0 directly after a newline or a gap."""
        return self.last.place + self.last.kept - self.place


def line_starts_of(directory: Path, keys: Collection[StreamKey], before: int) -> dict[StreamKey, LineStart]:
    """Find where the current line of each log stream starts, for a reader that starts in the middle of a run's logs.

    `directory` holds the run's logs, and `before` is the number of the first index record to be read. Streams with no
    earlier record are omitted.
    """
    by_block = _blocks_to_search(directory, keys, before)
    searcher = _BackwardSearch(directory, before)
    for number in sorted(by_block, reverse=True):
        unresolved = by_block[number] - searcher.line_starts.keys()
        if unresolved:
            searcher.search_block(number, unresolved)
    # A stream without any newline or gap is still in its first line.
    for key, record in searcher.last.items():
        searcher.line_starts.setdefault(key, LineStart(0, record))
    return searcher.line_starts


class _BackwardSearch:
    """Finds where the current line of each log stream starts, by scanning the log index backwards for the last newline
    or missing output.
    """

    def __init__(self, directory: Path, before: int) -> None:
        self._directory = directory
        self._before = before
        self.last: dict[StreamKey, FrameRecord] = {}  # each stream's latest record
        self.line_starts: dict[StreamKey, LineStart] = {}

    def search_block(self, number: int, missing: set[StreamKey]) -> None:
        """Search one block for the line starts of the streams in `missing`, removing each stream that is found."""
        for record in reversed(_records(self._directory, number, self._before)):
            key = record.key
            if key not in missing:
                continue
            last = self.last.setdefault(key, record)
            if record.gap is not None:
                self.line_starts[key] = LineStart(record.place, last)
            elif record.lines:
                data = read_whole(self._directory, key, record.place, record.kept)
                self.line_starts[key] = LineStart(record.place + data.rfind(b"\n") + 1, last)
            else:
                continue
            missing.discard(key)
            if not missing:
                return


def _blocks_to_search(directory: Path, keys: Collection[StreamKey], before: int) -> dict[int, set[StreamKey]]:
    """Map the number of each block to the streams whose current line may have a part in that block."""
    candidates: dict[StreamKey, list[int]] = {key: [] for key in keys}
    for number, newlines in _streams_by_block(directory, before):
        for key in newlines.keys() & candidates.keys():
            if newlines[key]:
                candidates[key].clear()  # blocks before the last newline are not needed
            candidates[key].append(number)
    by_block: dict[int, set[StreamKey]] = {}
    for key, numbers in candidates.items():
        for number in numbers:
            by_block.setdefault(number, set()).add(key)
    return by_block


def _streams_by_block(directory: Path, before: int) -> Iterator[tuple[int, dict[StreamKey, int]]]:
    """Count each log stream's newlines in every fixed-size group of a run's log index records.

    Yields `(group number, newline count by stream)`. Only the records before record number `before` are counted.
    """
    number = 0
    # Use the stored summaries of the blocks that lie entirely before `before`.
    for block in index_blocks.each(directory / "blocks"):
        if (number + 1) * BLOCK_RECORDS > before:
            break
        yield number, {key: amount.lines for key, amount in block.streams.items()}
        number += 1
    # Summarize the remaining blocks from their records.
    while number * BLOCK_RECORDS < before:
        block = block_of(_records(directory, number, before))
        yield number, {key: amount.lines for key, amount in block.streams.items()}
        number += 1


def _records(directory: Path, number: int, before: int) -> list[FrameRecord]:
    start = number * BLOCK_RECORDS
    return run_index.read_records(directory / "index", start, min(BLOCK_RECORDS, before - start))

"""Seeks to a byte, line, chunk or time in a run's logs, without reading the log data before it.

The log index has a precomputed summary for each group of records, which is called a "block". A seek adds up those
summaries to find the right block, then adds up that block's records, and finally reads a single chunk of log data.

A reader may combine the logs of several runs. `source` is always the index of one run among them. Each record of the
index describes one chunk of a stream, such as a step's stdout, and `record.kept` is the chunk's size in bytes. The
exception is a "barrier" record, which marks a new leader and has no data. `record.place` is the chunk's offset in the
stream's file, and `record.at` is its time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path

from pistage.master.logs import index_blocks, run_index
from pistage.master.logs.index_blocks import BLOCK_RECORDS, IndexBlock, block_of
from pistage.master.logs.reading.files import read_whole
from pistage.master.logs.reading.line_starts import LineStart, line_starts_of
from pistage.master.logs.reading.selection import SOURCE_RECORDS_MAX, StreamSelection
from pistage.master.logs.run_index import FrameRecord, StreamKey
from pistage.master.state.timestamps import FOREVER
from pistage.value import Frozen


class OutputUnit(StrEnum):
    """The unit of offsets and limits when reading logs: bytes, lines, or chunks as they were stored (`PIECE`)."""

    BYTE = "byte"
    PIECE = "piece"
    LINE = "line"


class OutputPosition(Frozen, kw_only=False, order=True, not_compared="lines inner"):
    """A position in the logs that a client reads, which can span several runs.

    `source` is the run's position among the runs being read. `record` is the number of a record in that run's log
    index, and `skip` is a byte offset in that record's data.

    Two fields serve for line numbering. `lines` counts the newlines of the selected streams before the record, and
    `inner` counts the newlines in the record's first `skip` bytes.
    """

    source: int = 0
    record: int = 0
    skip: int = 0
    lines: int = 0
    inner: int = 0

    @property
    def line(self) -> int:
        """Return the line number at this position."""
        return self.lines + self.inner


class _BlockSum(Frozen, kw_only=False):
    """Totals for one group of log index records, which let a seek skip the whole group.

    `size` and `lines` count only the streams being read. `at_min` and `at_max` are the time range of all the group's
    records.
    """

    size: int
    lines: int
    at_min: int
    at_max: int


class SelectionLayout:
    """A snapshot of the sizes and line counts of the log streams being read, used to seek in them.

    It reads files, so use it in a thread.

    The logs can span several runs. For each run, `directories` gives its log directory, and `readable` gives how many
    of its index records may be shown.
    """

    def __init__(self, selection: StreamSelection, directories: Sequence[Path], readable: Sequence[int]) -> None:
        self._selection = selection
        self._directories = directories
        #: The size in bytes of each selected stream, by source.
        self.sizes: list[Counter[StreamKey]] = [Counter() for _ in directories]
        self.counts: list[int] = []  # readable records, by source
        self._sums: list[list[_BlockSum]] = []  # by source, then by block
        for source, count in enumerate(readable):
            self._load_source(source, count)
        self._open_lines: dict[tuple[int, StreamKey], LineStart] | None = None

    @property
    def lines(self) -> int:
        """Return the total number of newlines in the log streams being read."""
        return sum(part.lines for sums in self._sums for part in sums)

    @property
    def end(self) -> OutputPosition:
        """Return the position after all readable log data."""
        return OutputPosition(source=len(self.counts) - 1, record=self.counts[-1], lines=self.lines)

    # --- positions ----------------------------------------------------------------------------------------------

    def find(self, unit: OutputUnit, number: int) -> tuple[OutputPosition, int]:
        """Seek to a byte, chunk or line of the selected logs, and return its read position and a shortfall.

        `unit` determines what `number` counts. The shortfall is how many more bytes or lines the run must print before
        the target exists. It is 0 if the target exists already.
        """
        if unit is OutputUnit.PIECE:
            # A chunk's number is `source * SOURCE_RECORDS_MAX + record`.
            source, record = divmod(number, SOURCE_RECORDS_MAX)
            return self._find_record(source, record), 0
        if number == 0:
            return OutputPosition(), 0
        available = sum(part.size if unit is OutputUnit.BYTE else part.lines for sums in self._sums for part in sums)
        return self._find_unit(unit, number, is_timed=False), max(0, number - available)

    def find_from_end(self, unit: OutputUnit, count: int) -> tuple[OutputPosition, int]:
        """Return the read position and line number at which the last `count` units of the logs start, like `tail`.

        `unit` is bytes, chunks or lines. Only logs in the query's time range are counted. The line number differs from
        the position's own `line` only if the result starts among the lines that have no newline yet.
        """
        if unit is OutputUnit.PIECE:
            position = self._find_piece_from_end(count)
            return position, position.line
        total = 0
        for source, sums in enumerate(self._sums):
            total += sum(self._amount(unit, source, block) for block in range(len(sums)))
        if unit is OutputUnit.BYTE:
            position = self._find_unit(unit, total - count, is_timed=True) if count < total else OutputPosition()
            return position, position.line
        return self._find_lines_from_end(count, newlines=total)

    def _find_lines_from_end(self, count: int, *, newlines: int) -> tuple[OutputPosition, int]:
        """Return the position and line number at which the last `count` lines start.

        `newlines` counts the complete lines in the query's time range. A stream's last line also counts if it has no
        newline yet. Such unfinished lines are numbered after all the complete ones.
        """
        unfinished = [
            line_start
            for line_start in self.open_lines().values()
            if self._selection.query.includes_time(line_start.last.at)  # the time of the line's latest chunk
        ]
        if count <= len(unfinished):  # only unfinished lines are wanted
            return self.end, self.lines + len(unfinished) - count
        skipped = newlines + len(unfinished) - count
        position = self._find_unit(OutputUnit.LINE, skipped, is_timed=True) if skipped > 0 else OutputPosition()
        return position, position.line

    def find_first_in_time(self) -> OutputPosition:
        """Return the position of the first record at or after the start of the selected time range."""
        since = self._selection.query.since
        lines = 0
        for source, sums in enumerate(self._sums):
            for block, part in enumerate(sums):
                if part.at_max < since:
                    lines += part.lines
                    continue
                for number, record in self._records(source, block):
                    if record.at >= since and not record.is_barrier:
                        return OutputPosition(source, number, lines=lines)
                    lines += record.lines if self._includes(source, record) else 0
        return self.end

    def end_in_time(self, source: int) -> int:
        """Return the record number at which reading a run can stop, because all later logs are after the time range."""
        until = self._selection.query.until
        if until == FOREVER:
            return self.counts[source]
        blocks = len(self._sums[source])
        while blocks and self._sums[source][blocks - 1].at_min >= until:  # drop the last block if it is all too late
            blocks -= 1
        return min(blocks * BLOCK_RECORDS, self.counts[source])

    def open_lines(self) -> dict[tuple[int, StreamKey], LineStart]:
        """Find each log stream's last line, if it has no newline yet.

        The result is keyed by the index of the run and the stream.
        """
        if self._open_lines is None:
            self._open_lines = {}
            for source, count in enumerate(self.counts):
                line_starts = line_starts_of(self._directories[source], self.sizes[source], count)
                self._open_lines |= {
                    (source, key): line_start for key, line_start in line_starts.items() if line_start.length
                }
        return self._open_lines

    # --- internals ---

    def _load_source(self, source: int, count: int) -> None:
        """Sum up a run's first `count` index records, and store the results in `_sums`, `counts` and `sizes`.

        Summaries of blocks are read from the `blocks` file where available, and computed from the records otherwise.
        """
        sums: list[_BlockSum] = []
        records_found = 0
        for block in index_blocks.each(self._directories[source] / "blocks"):
            if records_found + BLOCK_RECORDS > count:  # only a part of this block is readable
                break
            sums.append(self._sum_up(source, block))
            records_found += BLOCK_RECORDS
        while records := self._read(source, records_found, min(BLOCK_RECORDS, count - records_found)):
            sums.append(self._sum_up(source, block_of(records)))
            records_found += len(records)
        self._sums.append(sums)
        self.counts.append(records_found)

    def _sum_up(self, source: int, block: IndexBlock) -> _BlockSum:
        """Return a block's totals for the selected streams, and add the size of each stream to `sizes`."""
        size = lines = 0
        for key, amount in block.streams.items():
            if self._selection.includes(source, key):
                size += amount.size
                lines += amount.lines
                self.sizes[source][key] += amount.size
        return _BlockSum(size, lines, block.at_min, block.at_max)

    def _amount(self, unit: OutputUnit, source: int, block: int) -> int:
        """Count the bytes or lines of a block that are in the selected streams and in the query's time range."""
        part = self._sums[source][block]
        query = self._selection.query
        if part.at_max < query.since or part.at_min >= query.until:  # entirely outside the range
            return 0
        if part.at_min >= query.since and part.at_max < query.until:  # entirely inside it
            return part.size if unit is OutputUnit.BYTE else part.lines
        return sum(
            _amount_in(unit, record)
            for _, record in self._records(source, block)
            if self._includes(source, record) and self._selection.query.includes_time(record.at)
        )

    def _find_unit(self, unit: OutputUnit, number: int, *, is_timed: bool) -> OutputPosition:
        """Return the read position of byte or line `number` in the selected logs.

        `unit` selects bytes or lines. If `is_timed` is set, only logs in the query's time range are counted.
        """
        # `left` counts the bytes or newlines that remain to be passed before the target. The target for a line is the
        # newline just before it. For example, line 3 (counting from 0) starts after the third newline, so pass 2.
        left = number if unit is OutputUnit.BYTE else number - 1
        lines = 0
        for source, sums in enumerate(self._sums):
            for block, part in enumerate(sums):
                whole = part.size if unit is OutputUnit.BYTE else part.lines
                amount = self._amount(unit, source, block) if is_timed else whole
                if left < amount:
                    return self._find_in_block(unit, source, block, left, lines, is_timed=is_timed)
                left -= amount
                lines += part.lines
        return self.end

    def _find_in_block(
        self, unit: OutputUnit, source: int, block: int, left: int, lines: int, *, is_timed: bool
    ) -> OutputPosition:
        """Return the position of byte `left`, or after newline `left`, within one group of records. Both count from 0.

        `lines` is the number of newlines before the group.
        """
        for number, record in self._records(source, block):
            if not self._includes(source, record):
                continue
            is_counted = not is_timed or self._selection.query.includes_time(record.at)
            amount = _amount_in(unit, record) if is_counted else 0
            if left < amount:
                data = read_whole(self._directories[source], record.key, record.place, record.kept)
                skip = left if unit is OutputUnit.BYTE else _after_newline(data, left)
                if skip == record.kept:  # the newline ends this record, so the line starts in a later record
                    return OutputPosition(source, number + 1, lines=lines + record.lines)
                return OutputPosition(source, number, skip, lines=lines, inner=data.count(b"\n", 0, skip))
            left -= amount
            lines += record.lines
        return self.end

    def _find_record(self, source: int, record: int) -> OutputPosition:
        """Convert a log index record number into a read position, including the line number there.

        The record does not have to exist yet.
        """
        if source >= len(self.counts):
            return self.end
        lines = sum(part.lines for sums in self._sums[:source] for part in sums)
        if record >= self.counts[source]:
            return OutputPosition(source, record, lines=lines + sum(part.lines for part in self._sums[source]))
        lines += sum(part.lines for part in self._sums[source][: record // BLOCK_RECORDS])
        for number, one in self._records(source, record // BLOCK_RECORDS):
            if number < record and self._includes(source, one):
                lines += one.lines
        return OutputPosition(source, record, lines=lines)

    def _find_piece_from_end(self, count: int) -> OutputPosition:
        """Return the position at which the last `count` chunks start, or the start of the logs if there are fewer."""
        for source in reversed(range(len(self.counts))):
            for block in reversed(range(len(self._sums[source]))):
                for number, record in reversed(self._records(source, block)):
                    if self._includes(source, record) and self._selection.query.includes_time(record.at):
                        count -= 1
                        if not count:
                            return self._find_record(source, number)
        return OutputPosition()

    def _includes(self, source: int, record: FrameRecord) -> bool:
        return not record.is_barrier and self._selection.includes(source, record.key)

    def _records(self, source: int, block: int) -> list[tuple[int, FrameRecord]]:
        """Read the records of a block, each with its number in the run's index."""
        start = block * BLOCK_RECORDS
        return list(enumerate(self._read(source, start, min(BLOCK_RECORDS, self.counts[source] - start)), start))

    def _read(self, source: int, start: int, count: int) -> list[FrameRecord]:
        return run_index.read_records(self._directories[source] / "index", start, count) if count > 0 else []


def _amount_in(unit: OutputUnit, record: FrameRecord) -> int:
    return record.kept if unit is OutputUnit.BYTE else record.lines


def _after_newline(data: bytes, number: int) -> int:
    """Return the offset just after newline `number` in `data`, counting from 0."""
    newlines_passed = number + 1
    rest = data.split(b"\n", maxsplit=newlines_passed)[newlines_passed]
    return len(data) - len(rest)

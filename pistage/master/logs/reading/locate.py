"""Seeks to a byte, line, chunk or time in a run's logs, without reading the log data before it.

A reader may combine the logs of several runs, and `source` is the index of one run among them. A run's log index has
one record for each chunk of a stream, such as a step's stdout. `record.kept` is the chunk's size in bytes, and
`record.place` is its offset in the stream's file. A "barrier" record marks a new leader, and has no data.

The index also has precomputed totals for each "block" of `BLOCK_RECORDS` records. To find line 5,000, for example, a
seek adds up the line counts of blocks until it reaches the right block, then those of that block's records, and finally
reads a single chunk.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum
from itertools import chain
from pathlib import Path

from pistage.master.logs import index_blocks, run_index
from pistage.master.logs.index_blocks import BLOCK_RECORDS, IndexBlock, block_of
from pistage.master.logs.reading.files import read_whole
from pistage.master.logs.reading.line_starts import LineStart, line_starts_of
from pistage.master.logs.reading.selection import SOURCE_RECORDS_MAX, OutputQuery, StreamSelection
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


class _Block(Frozen, kw_only=False):
    """The totals of one block, which let a seek skip all of its records."""

    source: int
    first_record: int  # the number of the block's first record in the run's index
    size: int  # bytes of the selected streams
    lines: int  # newlines of the selected streams
    at_min: int  # with `at_max`, the time range of all the block's records
    at_max: int


class _Measure(Frozen):
    """What a seek counts: bytes or newlines, and either all of them or only those in the time range of a query."""

    unit: OutputUnit
    time_range: OutputQuery | None = None

    def of_whole_block(self, block: _Block) -> int:
        return block.size if self.unit is OutputUnit.BYTE else block.lines

    def of_record(self, record: FrameRecord) -> int:
        if self.time_range is not None and not self.time_range.includes_time(record.at):
            return 0
        return record.kept if self.unit is OutputUnit.BYTE else record.lines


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
        self._blocks: list[list[_Block]] = []  # by source
        for source, count in enumerate(readable):
            self._load_source(source, count)
        self._open_lines: dict[tuple[int, StreamKey], LineStart] | None = None

    @property
    def lines(self) -> int:
        """Return the total number of newlines in the log streams being read."""
        return sum(block.lines for block in self._all_blocks())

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
        measure = _Measure(unit=unit)
        available = sum(map(measure.of_whole_block, self._all_blocks()))
        return self._find_offset(measure, number), max(0, number - available)

    def find_from_end(self, unit: OutputUnit, count: int) -> tuple[OutputPosition, int]:
        """Return the read position and line number at which the last `count` units of the logs start, like `tail`.

        `unit` is bytes, chunks or lines. Only logs in the query's time range are counted. The line number differs from
        the position's own `line` only if the result starts among the lines that have no newline yet.
        """
        if unit is OutputUnit.PIECE:
            position = self._find_piece_from_end(count)
            return position, position.line
        measure = _Measure(unit=unit, time_range=self._selection.query)
        total = sum(self._count_in_block(measure, block) for block in self._all_blocks())
        if unit is OutputUnit.BYTE:
            position = self._find_offset(measure, total - count) if count < total else OutputPosition()
            return position, position.line
        return self._find_lines_from_end(measure, count, newlines=total)

    def find_first_in_time(self) -> OutputPosition:
        """Return the position of the first record at or after the start of the selected time range."""
        since = self._selection.query.since
        lines_before = 0
        for block in self._all_blocks():
            if block.at_max < since:
                lines_before += block.lines
                continue
            for number, record in self._records_of(block):
                if record.at >= since and not record.is_barrier:
                    return OutputPosition(block.source, number, lines=lines_before)
                if self._is_selected(block.source, record):
                    lines_before += record.lines
        return self.end

    def end_in_time(self, source: int) -> int:
        """Return the record number at which reading a run can stop, because all later logs are after the time range."""
        until = self._selection.query.until
        if until == FOREVER:
            return self.counts[source]
        for block in reversed(self._blocks[source]):
            if block.at_min < until:  # this is the last block that is not entirely too late
                return min(block.first_record + BLOCK_RECORDS, self.counts[source])
        return 0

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

    # --- seeking ---

    def _find_lines_from_end(self, measure: _Measure, count: int, *, newlines: int) -> tuple[OutputPosition, int]:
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
        position = self._find_offset(measure, skipped) if skipped > 0 else OutputPosition()
        return position, position.line

    def _find_piece_from_end(self, count: int) -> OutputPosition:
        """Return the position at which the last `count` chunks start, or the start of the logs if there are fewer."""
        for blocks in reversed(self._blocks):
            for block in reversed(blocks):
                for number, record in reversed(self._records_of(block)):
                    if self._is_selected(block.source, record) and self._selection.query.includes_time(record.at):
                        count -= 1
                        if not count:
                            return self._find_record(block.source, number)
        return OutputPosition()

    def _find_record(self, source: int, number: int) -> OutputPosition:
        """Return the position at which the record `number` of a run starts. The record does not have to exist yet."""
        if source >= len(self.counts):
            return self.end
        blocks = self._blocks[source]
        lines_before = sum(block.lines for earlier in self._blocks[:source] for block in earlier)
        if number >= self.counts[source]:
            return OutputPosition(source, number, lines=lines_before + sum(block.lines for block in blocks))
        block_index, index_in_block = divmod(number, BLOCK_RECORDS)
        lines_before += sum(block.lines for block in blocks[:block_index])
        for _, record in self._records_of(blocks[block_index])[:index_in_block]:
            if self._is_selected(source, record):
                lines_before += record.lines
        return OutputPosition(source, number, lines=lines_before)

    def _find_offset(self, measure: _Measure, offset: int) -> OutputPosition:
        """Return the position at which the byte or line `offset` starts, counting from 0."""
        # A line is found by the newline just before it. For example, line 3 starts after newline 2.
        target = offset if measure.unit is OutputUnit.BYTE else offset - 1
        lines_before = 0
        for block in self._all_blocks():
            amount = self._count_in_block(measure, block)
            if target < amount:
                return self._find_in_block(measure, block, target, lines_before)
            target -= amount
            lines_before += block.lines
        return self.end

    def _find_in_block(self, measure: _Measure, block: _Block, target: int, lines_before: int) -> OutputPosition:
        """Return the position of the byte `target` of a block, or that after its newline `target`, counting from 0."""
        source = block.source
        for number, record in self._records_of(block):
            if not self._is_selected(source, record):
                continue
            amount = measure.of_record(record)
            if target < amount:
                data = read_whole(self._directories[source], record.key, record.place, record.kept)
                skip = target if measure.unit is OutputUnit.BYTE else _after_newline(data, target)
                if skip == record.kept:  # the newline ends this record, so the line starts in a later record
                    return OutputPosition(source, number + 1, lines=lines_before + record.lines)
                return OutputPosition(source, number, skip, lines=lines_before, inner=data.count(b"\n", 0, skip))
            target -= amount
            lines_before += record.lines
        return self.end

    def _count_in_block(self, measure: _Measure, block: _Block) -> int:
        """Count a block's bytes or lines. Its records are read only if it lies partly in the time range."""
        time_range = measure.time_range
        if time_range is None:
            return measure.of_whole_block(block)
        if block.at_max < time_range.since or block.at_min >= time_range.until:
            return 0
        if block.at_min >= time_range.since and block.at_max < time_range.until:
            return measure.of_whole_block(block)
        records = self._records_of(block)
        return sum(measure.of_record(record) for _, record in records if self._is_selected(block.source, record))

    def _is_selected(self, source: int, record: FrameRecord) -> bool:
        return not record.is_barrier and self._selection.includes(source, record.key)

    def _all_blocks(self) -> Iterator[_Block]:
        return chain.from_iterable(self._blocks)

    # --- reading the index ---

    def _load_source(self, source: int, count: int) -> None:
        """Sum up a run's first `count` index records, and store the results in `_blocks`, `counts` and `sizes`.

        The totals of a block are read from the `blocks` file where available, and computed from its records otherwise.
        """
        blocks: list[_Block] = []
        records_found = 0
        for totals in index_blocks.each(self._directories[source] / "blocks"):
            if records_found + BLOCK_RECORDS > count:  # only a part of this block is readable
                break
            blocks.append(self._sum_selected(source, len(blocks) * BLOCK_RECORDS, totals))
            records_found += BLOCK_RECORDS
        while records := self._read(source, records_found, min(BLOCK_RECORDS, count - records_found)):
            blocks.append(self._sum_selected(source, len(blocks) * BLOCK_RECORDS, block_of(records)))
            records_found += len(records)
        self._blocks.append(blocks)
        self.counts.append(records_found)

    def _sum_selected(self, source: int, first_record: int, totals: IndexBlock) -> _Block:
        """Reduce a block's totals to the selected streams, and add the size of each of those to `sizes`."""
        size = lines = 0
        for key, amount in totals.streams.items():
            if self._selection.includes(source, key):
                size += amount.size
                lines += amount.lines
                self.sizes[source][key] += amount.size
        return _Block(source, first_record, size, lines, totals.at_min, totals.at_max)

    def _records_of(self, block: _Block) -> list[tuple[int, FrameRecord]]:
        """Read the records of a block, each with its number in the run's index."""
        start = block.first_record
        count = min(BLOCK_RECORDS, self.counts[block.source] - start)
        return list(enumerate(self._read(block.source, start, count), start))

    def _read(self, source: int, start: int, count: int) -> list[FrameRecord]:
        return run_index.read_records(self._directories[source] / "index", start, count) if count > 0 else []


def _after_newline(data: bytes, number: int) -> int:
    """Return the offset just after newline `number` in `data`, counting from 0."""
    newlines_passed = number + 1
    rest = data.split(b"\n", maxsplit=newlines_passed)[newlines_passed]
    return len(data) - len(rest)

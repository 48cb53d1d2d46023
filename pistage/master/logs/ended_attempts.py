"""What an agent reported about the logs of a finished attempt, and the comparison of stored logs with that report.

For each stream, the stdout or stderr of one step, the agent reports a length and a SHA-256. An interrupted step reports
neither, although some of its output may have arrived.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from sqlite3 import Row
from typing import NamedTuple

from pistage.master.logs.compacted_file import StepStream
from pistage.master.logs.run_state import Stream
from pistage.value import Frozen

_UNREPORTED_WAIT_MS = 3_600_000  # a lost agent that returns may still deliver logs that it had not reported


class ReportedStream(NamedTuple):
    """The length in bytes and the hex SHA-256 of everything that a step printed to one stream."""

    length: int
    sha256: str


class FinishedAttemptLogs(Frozen, kw_only=False):
    """A finished attempt, with the length and SHA-256 that its agent reported for each log stream."""

    id: str
    run_id: str
    finished_at: int
    reported: Mapping[StepStream, ReportedStream]

    @property
    def has_printed(self) -> bool:
        """Return whether the agent reported any log output."""
        return any(report.length for report in self.reported.values())

    def is_complete(self, streams: Mapping[StepStream, Stream], now: int) -> bool:
        """Return whether no more log data is expected for this attempt.

        Each stream that the agent reported must have arrived in full. If there are also streams that the agent did not
        report, their final length is unknown, so a waiting period must have passed since the attempt finished.
        """
        if any(streams.get(key, Stream()).end != report.length for key, report in self.reported.items()):
            return False
        return streams.keys() <= self.reported.keys() or now >= self.finished_at + _UNREPORTED_WAIT_MS

    def differs(self, key: StepStream, stream: Stream, sha256: str) -> bool:
        """Return whether a stored log stream, with the digest `sha256`, differs from what the agent reported.

        Return False if the two cannot be compared, because the agent reported no digest or some output is missing.
        """
        return key in self.reported and stream.last_gap is None and self.reported[key].sha256 != sha256


def ended_attempts_in(rows: Iterable[Row]) -> list[FinishedAttemptLogs]:
    """Convert the rows of `log_queries.reported_streams`, in which each attempt has one row per step."""
    return [_ended_attempt(list(group)) for _, group in groupby(rows, lambda row: str(row["id"]))]


def _ended_attempt(rows: Sequence[Row]) -> FinishedAttemptLogs:
    reported: dict[StepStream, ReportedStream] = {}
    for row in rows:
        for number, name in ((1, "stdout"), (2, "stderr")):
            if row[f"{name}_sha256"]:  # an interrupted step reports no digest
                reported[row["step"], number] = ReportedStream(row[f"{name}_bytes"], row[f"{name}_sha256"])
    first = rows[0]  # every row repeats the attempt's own columns
    return FinishedAttemptLogs(first["id"], first["run_id"], first["finished_at"] or 0, reported)

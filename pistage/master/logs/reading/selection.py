"""Selects output: which runs hold it, which of their streams are included, and which times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core.plans.service_steps import is_service_step
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.queries.log_queries import AttemptOrigin
from pistage.master.state.timestamps import FOREVER
from pistage.value import Frozen

#: More than any index has. Record `n` of source `i` has the number `i * SOURCE_RECORDS_MAX + n` among all records of a
#: selection: so the numbers grow, and never change.
SOURCE_RECORDS_MAX: Final = 1 << 40
_UNKNOWN: Final = AttemptOrigin("", 0)


class OutputQuery(Frozen):
    """Which part of a run's output is wanted: None stands for all. `since` <= time < `until`, in milliseconds UTC."""

    task: str | None = None  # of a matrix, all of its legs
    step: str | None = None  # the log of a service is read only by its id
    attempt: str | None = None  # its id, or its number
    stream: int | None = None
    since: int = 0
    until: int = FOREVER

    @property
    def is_timed(self) -> bool:
        """Whether the query is limited to certain times."""
        return self.since > 0 or self.until < FOREVER

    def includes_time(self, at: int) -> bool:
        """Whether the query includes this time."""
        return self.since <= at < self.until


class StreamSelection:
    """The streams that match a query. Tell it the attempts with `set_attempts`, again whenever there are new ones.

    `sources` are the runs that hold the output: see `output_sources`. Until the run ends, more may follow.
    """

    def __init__(self, run_id: str, sources: Sequence[str], query: OutputQuery) -> None:
        self.run_id = run_id
        self.sources = tuple(sources)
        self.query = query
        self.attempts: Mapping[str, AttemptOrigin] = {}  # by id
        self._included: dict[StreamKey, bool] = {}

    def set_attempts(self, attempts: Mapping[str, AttemptOrigin]) -> None:
        """Replace the known attempts."""
        self.attempts = attempts
        self._included = {}

    def is_growing(self, source: int) -> bool:
        """Whether more may be printed there. Reused output is added only when the selected tasks have ended."""
        return self.sources[source] == self.run_id == self.sources[-1]

    def origin(self, attempt_id: str) -> AttemptOrigin:
        """The origin of an attempt; without a name and with the number 0 if it is not known."""
        return self.attempts.get(attempt_id, _UNKNOWN)

    def includes(self, source: int, key: StreamKey) -> bool:
        """Whether this stream of that source is selected."""
        is_included = self._included.get(key)
        if is_included is None:
            is_included = self._included[key] = self._matches_query(source, key)
        return is_included

    def _matches_query(self, source: int, key: StreamKey) -> bool:
        attempt_id, step, stream = key
        if self.sources[source] != self.run_id and attempt_id not in self.attempts:
            return False  # its task was not kept from that run
        query = self.query
        origin = self.origin(attempt_id)
        return (
            origin.is_of(query.task)
            and (query.step == step or (query.step is None and not is_service_step(step)))
            and (query.attempt is None or query.attempt in {attempt_id, str(origin.number)})
            and (query.stream is None or query.stream == stream)
        )

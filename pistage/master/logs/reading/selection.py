"""Selects which logs to read: the runs that hold them, the streams to include, and the time range."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core.plans.service_steps import is_service_step
from pistage.master.logs.run_index import StreamKey
from pistage.master.state.queries.log_queries import AttemptOrigin
from pistage.master.state.timestamps import FOREVER
from pistage.value import Frozen

#: More records than the log index of any run can have. A reader that combines the logs of several runs ("sources")
#: numbers record `n` of source `i` as `i * SOURCE_RECORDS_MAX + n`. These numbers increase, and never change.
SOURCE_RECORDS_MAX: Final = 1 << 40
_UNKNOWN: Final = AttemptOrigin("", 0)


class OutputQuery(Frozen):
    """A filter on a run's logs, in which None matches everything. `since` <= time < `until`, in milliseconds UTC."""

    task: str | None = None  # the name of a matrix task selects all its matrix jobs
    step: str | None = None  # a service's log is included only if its id is given
    attempt: str | None = None  # attempt id or number
    stream: int | None = None  # 1 for stdout, 2 for stderr
    since: int = 0
    until: int = FOREVER

    @property
    def is_timed(self) -> bool:
        """Return whether the query has a time range."""
        return self.since > 0 or self.until < FOREVER

    def includes_time(self, at: int) -> bool:
        """Return whether the time `at` is within the query's time range."""
        return self.since <= at < self.until


class StreamSelection:
    """The log streams of a run that match a client's query.

    Call `set_attempts` initially, and again whenever there are new attempts.

    A run can reuse task results from earlier runs, so its logs may be stored under several runs. `sources` lists them
    (see `output_sources`), and can grow until the run finishes.
    """

    def __init__(self, run_id: str, sources: Sequence[str], query: OutputQuery) -> None:
        self.run_id = run_id
        self.sources = tuple(sources)
        self.query = query
        self.attempts: Mapping[str, AttemptOrigin] = {}  # by id
        self._included: dict[StreamKey, bool] = {}

    def set_attempts(self, attempts: Mapping[str, AttemptOrigin]) -> None:
        """Replace the set of task attempts whose log streams are matched against the query, and clear the cached
        matches.
        """
        self.attempts = attempts
        self._included = {}

    def is_growing(self, source: int) -> bool:
        """Return whether a reader that follows live logs must wait for more output from the run `sources[source]`.

        Only the requested run can produce more output, because the other sources are earlier runs. A source is appended
        behind the requested run only after the selected tasks have finished. From then on, no more output is expected.
        """
        is_requested_run = self.sources[source] == self.run_id
        is_requested_run_last = self.sources[-1] == self.run_id
        return is_requested_run and is_requested_run_last

    def origin(self, attempt_id: str) -> AttemptOrigin:
        """Look up which task an attempt belongs to, and which try of that task it is.

        For an unknown attempt, the task name is empty and the attempt number is 0.
        """
        return self.attempts.get(attempt_id, _UNKNOWN)

    def includes(self, source: int, key: StreamKey) -> bool:
        """Return whether the log stream `key` matches the client's query.

        A reader may combine the logs of several runs. `source` is the position in `sources` of the run that holds the
        stream.
        """
        is_included = self._included.get(key)
        if is_included is None:
            is_included = self._included[key] = self._matches_query(source, key)
        return is_included

    def _matches_query(self, source: int, key: StreamKey) -> bool:
        attempt_id, step, stream = key
        if self.sources[source] != self.run_id and attempt_id not in self.attempts:
            return False  # this attempt belongs to an earlier run, and its result was not reused
        query = self.query
        origin = self.origin(attempt_id)
        if not origin.is_of(query.task):
            return False
        is_of_step = query.step == step if query.step is not None else not is_service_step(step)
        is_of_attempt = query.attempt is None or query.attempt in {attempt_id, str(origin.number)}
        is_of_stream = query.stream is None or query.stream == stream
        return is_of_step and is_of_attempt and is_of_stream

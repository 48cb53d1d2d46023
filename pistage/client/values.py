"""The dataclasses that the client returns or accepts: events, log chunks and lines, log filters and triggers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pistage.client.value_base import ClientValue

if TYPE_CHECKING:
    from pistage.api_types.triggers import Schedule, TriggerChange


@dataclass(frozen=True)
class Triggers(ClientValue):
    """The triggers that were registered when a pipeline was submitted: its schedules and its `after` rule.

    The `after` rule, if there is one, starts the pipeline when a run of another pipeline finishes.

    `changes` lists the differences from the pipeline's previous triggers. `changes` is None if the pipeline had no
    triggers before, or if the master does not report changes.
    """

    schedules: list[Schedule]
    after: dict[str, Any] | None
    warnings: Sequence[dict[str, Any]] = ()
    changes: Sequence[TriggerChange] | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Event(ClientValue):
    """An event of a run. An interrupted event stream resumes after the last `id` received."""

    id: str
    kind: str
    fields: dict[str, Any]


@dataclass(frozen=True)
class Source(ClientValue):
    """Where and when log output was written: the task, attempt, step, stream ("stdout" or "stderr") and timestamp."""

    task: str
    attempt: int
    step: str
    stream: str
    at: str

    @property
    def origin(self) -> tuple[str, int, str, str]:
        """Return the task, attempt, step and stream name, which together identify a log stream within a run."""
        return self.task, self.attempt, self.step, self.stream


@dataclass(frozen=True)
class Chunk(Source):
    """A chunk of bytes from a step's stdout or stderr.

    `number` is its sequence number within the run's logs. A large chunk is delivered in several parts, which all have
    the same number.
    """

    number: int
    data: bytes


@dataclass(frozen=True)
class Gap(Source):
    """A marker for a place in a step's log where output is missing.

    `missing` is the number of missing bytes, or None if unknown. `reason` is a machine-readable code for the cause, and
    `text` is an explanation for the user.
    """

    number: int
    missing: int | None
    reason: str
    text: str


@dataclass(frozen=True)
class Line(Source):
    """A line of a step's stdout or stderr, without its newline.

    A long line arrives in parts, and `is_cut` is true for all but the last part. `is_open` is true if the step has not
    written the newline yet. If the line continues later, only the added text is returned. `run` and `title` (`name#42`)
    are set only in searches across many runs.
    """

    line: int
    text: str
    is_cut: bool = False
    is_open: bool = False
    run: str = ""
    title: str = ""


@dataclass(frozen=True)
class Unread(ClientValue):
    """A run whose logs could not be searched. `title` is its `name#42`, and `text` is the reason."""

    title: str
    text: str


@dataclass(frozen=True)
class Searched(ClientValue):
    """The final result of a log search: the number of runs searched, and the cursor for further results."""

    runs: int
    next: str | None


@dataclass(frozen=True)
class Selection(ClientValue):
    """A filter for a run's logs, by task, step, attempt, stream and time. By default it selects everything.

    `since` and `until` are RFC 3339 timestamps, and select since <= at < until. With `is_by_time`, logs from several
    agents are sorted by timestamp instead of by arrival. Logs in that order cannot be followed.
    """

    task: str | None = None
    step: str | None = None
    attempt: str | None = None
    stream: str | None = None
    has_kept: bool = True  # include the logs of tasks that a retry carried over from an earlier run
    since: str | None = None
    until: str | None = None
    is_by_time: bool = False

    def parameters(self) -> dict[str, str]:
        """Return the URL query parameters that restrict a log request to the selected task, step, stream and so on."""
        named = {
            "task": self.task,
            "step": self.step,
            "attempt": self.attempt,
            "stream": self.stream,
            "since": self.since,
            "until": self.until,
        }
        given = {key: value for key, value in named.items() if value is not None}
        if not self.has_kept:
            given["kept"] = "0"
        return given | ({"order": "time"} if self.is_by_time else {})


@dataclass(frozen=True)
class Pattern(ClientValue):
    """A search pattern for log lines: a substring, or an RE2 regular expression if `is_regex`."""

    text: str
    is_regex: bool = False
    ignores_case: bool = False

    def parameters(self) -> dict[str, str]:
        """Return the URL query parameters that make a log request search for this pattern."""
        given = {"grep": self.text} | ({"regex": "1"} if self.is_regex else {})
        return given | ({"ignore_case": "1"} if self.ignores_case else {})

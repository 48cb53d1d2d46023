"""Values that the client returns or accepts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pistage.client.value_base import ClientValue

if TYPE_CHECKING:
    from pistage.api_types.triggers import Schedule, TriggerChange


@dataclass(frozen=True)
class Triggers(ClientValue):
    """The triggers registered for a definition: its schedules, and the runs it follows, if any.

    `changes` says how they differ from those that they replaced; None if there were none, or the master does not say.
    """

    schedules: list[Schedule]
    after: dict[str, Any] | None
    warnings: Sequence[dict[str, Any]] = ()
    changes: Sequence[TriggerChange] | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Event(ClientValue):
    """An event of a run. A broken stream resumes after its `id`."""

    id: str
    kind: str
    fields: dict[str, Any]


@dataclass(frozen=True)
class Source(ClientValue):
    """The origin of output: a stream ("stdout", "stderr") of a step, and its time."""

    task: str
    attempt: int
    step: str
    stream: str
    at: str

    @property
    def origin(self) -> tuple[str, int, str, str]:
        """Identifies the stream within the run."""
        return self.task, self.attempt, self.step, self.stream


@dataclass(frozen=True)
class Chunk(Source):
    """Bytes of one stream. `number` orders the chunks of a run; parts of a large chunk share it."""

    number: int
    data: bytes


@dataclass(frozen=True)
class Gap(Source):
    """Missing output: how many bytes (None if unknown), and the reason, as a word and as a sentence."""

    number: int
    missing: int | None
    reason: str
    text: str


@dataclass(frozen=True)
class Line(Source):
    """A line of one stream, without its newline.

    A long line comes in parts, of which all but the last are `is_cut`. A line without a newline so far `is_open`; more
    of it may follow, and then only the new part is returned. `run` and `title` (`name#42`) are set in searches of many
    runs.
    """

    line: int
    text: str
    is_cut: bool = False
    is_open: bool = False
    run: str = ""
    title: str = ""


@dataclass(frozen=True)
class Unread(ClientValue):
    """A run (`name#42`) whose output could not be searched, and the reason."""

    title: str
    text: str


@dataclass(frozen=True)
class Searched(ClientValue):
    """The end of a search: how many runs were searched, and the cursor to continue with."""

    runs: int
    next: str | None


@dataclass(frozen=True)
class Selection(ClientValue):
    """Selects output of a run: all, or that of a task, step, attempt, stream or time.

    `since` and `until` are RFC 3339: since <= at < until. With `is_by_time` output of several agents is sorted by its
    times instead of its arrival, which cannot be followed.
    """

    task: str | None = None
    step: str | None = None
    attempt: str | None = None
    stream: str | None = None
    has_kept: bool = True  # include output of tasks kept from an earlier run
    since: str | None = None
    until: str | None = None
    is_by_time: bool = False

    def parameters(self) -> dict[str, str]:
        """As query parameters."""
        named = {
            "task": self.task,
            "step": self.step,
            "attempt": self.attempt,
            "stream": self.stream,
            "since": self.since,
            "until": self.until,
        }
        given = {key: value for key, value in named.items() if value is not None}
        given |= {} if self.has_kept else {"kept": "0"}
        return given | ({"order": "time"} if self.is_by_time else {})


@dataclass(frozen=True)
class Pattern(ClientValue):
    """What a line must contain: a text, or with `is_regex` a match of an RE2 expression."""

    text: str
    is_regex: bool = False
    ignores_case: bool = False

    def parameters(self) -> dict[str, str]:
        """As query parameters."""
        given = {"grep": self.text} | ({"regex": "1"} if self.is_regex else {})
        return given | ({"ignore_case": "1"} if self.ignores_case else {})

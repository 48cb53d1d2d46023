"""Answers about schedules, webhooks, `after` rules and receivers of notices."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from pistage.api_types.common import Finding
from pistage.api_types.runs import RunReference

#: A key that is no name in Python.
_With = TypedDict("_With", {"with": dict[str, Any]}, total=False)


class CatchUp(TypedDict, total=False):
    """Which missed times of a schedule still fire."""

    mode: str
    limit: int
    window_s: float


class Fire(TypedDict, total=False):
    """What became of a time of a schedule, or of several that were missed."""

    nominal: str
    until: str | None
    count: int | None
    outcome: str
    reason: str
    run: RunReference | None
    at: str


_Range = TypedDict("_Range", {"from": str, "to": str}, total=False)


class Backfill(_Range, total=False):
    """The latest backfill of a schedule: its dates, and how far it is."""

    id: str
    owner: str
    only: str | None
    parallel: int
    stop_on_failure: bool
    state: str  # running, finished, stopped or cancelled
    reason: str
    total: int
    succeeded: int
    failed: int  # also lost or cancelled
    running: list[str]  # the ids of its runs that are unfinished, or have unfinished followers
    last: str | None  # the time of its latest run, in the zone of the schedule
    times: NotRequired[list[str]]  # of a dry run


class ScheduleDay(TypedDict, total=False):
    """A local date of a schedule, and how many of its times have each result."""

    date: str
    counts: dict[str, int]  # by missing, running, succeeded, failed, lost, cancelled, removed or unknown
    run: str | None  # the id of the newest run for that day, which may have been removed
    previous: str  # the start of the first interval of that day
    at: str  # the end of its last interval


class ScheduleGap(TypedDict, total=False):
    """An interval of a schedule that no successful run covers."""

    previous: str
    at: str
    date: str  # the date of its first time
    state: str  # missing, failed, lost or cancelled


class TriggerChange(TypedDict, total=False):
    """One change that a replacement makes to a schedule or to an `after` rule."""

    kind: str  # schedule or after
    name: str
    field: str  # added, removed, owner, definition, with.NAME, or a setting such as cron
    description: str


class Schedule(_With, total=False):
    """A schedule: what it runs and when, its next times, and the result of its last one."""

    id: str
    name: str
    project: str
    definition: str | None
    repository: str | None  # whose `file` has set it
    file: str | None
    action: str | None
    start_node: str | None
    owner: str
    stopped: str  # why it does not act for its owner, and what takes it over; else ""
    cron: str
    timezone: str
    overlap: str
    catch_up: CatchUp
    jitter_s: float
    is_once: bool
    is_enabled: bool
    paused_reason: str
    next: list[str]
    last: Fire | None
    backfill: Backfill | None
    gaps: NotRequired[list[ScheduleGap]]  # the latest ones, oldest first; lists of schedules omit them
    created_at: str
    changed_at: str
    warnings: NotRequired[list[Finding]]
    changes: NotRequired[list[TriggerChange] | None]  # if it was just set; None if it is new


class CrontabTimes(TypedDict, total=False):
    """The next times of a crontab, and what in it may mean something else than it seems to."""

    next: list[str]
    warnings: list[Finding]


class Delivery(TypedDict, total=False):
    """A delivery that made a run."""

    at: str
    run: RunReference


class Webhook(_With, total=False):
    """A webhook: what it runs, and how it uses payloads. `secret` is present only if it was just generated."""

    id: str
    name: str
    project: str
    path: str
    definition: str | None
    action: str | None
    owner: str
    stopped: str  # why it does not act for its owner, and what takes it over; else ""
    inputs: dict[str, str]
    when: dict[str, list[Any]]
    untrusted: bool | dict[str, list[Any]]
    events: list[str]
    changes: list[str]
    window_s: float
    created_at: str
    changed_at: str
    deliveries: NotRequired[list[Delivery]]  # the latest that started runs
    is_new: NotRequired[bool]
    secret: NotRequired[str]
    warnings: NotRequired[list[Finding]]


_WrittenWith = TypedDict("_WrittenWith", {"with": str}, total=False)


class WebhookSource(_WrittenWith, total=False):
    """What a webhook runs. `with` is YAML with a line for each fixed input, as a request may have it."""

    action: str | None
    definition: str | None


class DeliveryTaken(TypedDict, total=False):
    """The result of a delivery: a run, the reason for none, or the id under which it waits for a leader."""

    run: NotRequired[RunReference]
    is_new: NotRequired[bool]
    skipped: NotRequired[str]
    kept: NotRequired[str]
    pong: NotRequired[bool]


class AfterRun(TypedDict, total=False):
    """The pipeline and the final state of the runs that a definition follows."""

    pipeline: str
    state: str
    branches: NotRequired[list[str]]  # these two if it follows others than the default branch of a repository
    tags: NotRequired[list[str]]


class FollowedRun(TypedDict, total=False):
    """An ended run, and the run that followed it."""

    at: str
    after: RunReference
    depth: int
    outcome: str
    reason: str
    run: RunReference | None


_After = TypedDict("_After", {"after": list[AfterRun], "with": dict[str, Any]}, total=False)


class FollowingDefinition(_After, total=False):
    """A definition that runs after runs of other pipelines."""

    id: str
    name: str
    project: str
    owner: str
    stopped: str  # why it does not act for its owner, and what takes it over; else ""
    latest: list[FollowedRun]
    created_at: str
    changed_at: str


class TriggersSet(TypedDict, total=False):
    """The triggers that were set up from a submitted definition."""

    schedules: list[Schedule]
    after: FollowingDefinition | None
    warnings: list[Finding]
    changes: list[TriggerChange] | None  # None if the definition had no triggers


class Receiver(TypedDict, total=False):
    """A receiver of notices. Of its URL only the host is shown, of its headers only the names."""

    name: str
    url: str
    on: list[str]
    pipelines: list[str] | None  # None: of all
    body: str
    format: str  # of a body without a template: json, slack, teams, discord or mattermost
    headers: list[str]
    has_secret: bool
    allows_untrusted: bool  # the definitions of strangers may name it
    owner: str
    stopped: str  # why it does not act for its owner, and what takes it over; else ""
    changed_at: str
    warnings: NotRequired[list[Finding]]  # about its template, when it is set


class NoticeTried(TypedDict, total=False):
    """The result of a test notice."""

    is_delivered: bool
    status: int | None
    reason: str

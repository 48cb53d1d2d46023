"""API response types for schedules, backfills, webhooks, `after` rules and notification channels."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.common import Finding
from pistage.api_types.runs import RunReference
from pistage.api_types.stops import OwnedStop

#: `with` is a Python keyword, so a `TypedDict` with this key cannot be declared as a class.
_With = TypedDict("_With", {"with": dict[str, Any]}, total=False)


class CatchUp(TypedDict, total=False):
    """A schedule's catch-up policy, which decides which missed occurrences still run."""

    mode: str
    limit: int
    window_s: float


class Fire(TypedDict, total=False):
    """What happened when a cron schedule was due, such as the run that was started.

    One record covers a single scheduled time (a "fire"), or several scheduled times that were missed.
    """

    nominal: str  # the scheduled time, or the first of several
    until: str | None  # the last of several scheduled times
    count: int | None  # the number of scheduled times; None if there were too many to count
    outcome: str  # ran, skipped, missed or failed
    reason: str
    run: RunReference | None
    at: str


_Range = TypedDict("_Range", {"from": str, "to": str}, total=False)


class Backfill(_Range, total=False):
    """The latest backfill of a schedule, with its date range and progress."""

    id: str
    owner: str
    only: str | None
    parallel: int
    stop_on_failure: bool
    state: str  # running, finished, stopped or cancelled
    reason: str
    total: int
    succeeded: int
    # Lost and cancelled runs count as failed. A failed run counts as succeeded once a later run for the same scheduled
    # time has succeeded.
    failed: int
    running: list[str]  # ids of its runs that are unfinished or have unfinished downstream runs
    last: str | None  # scheduled time of its latest run, in the schedule's time zone
    times: NotRequired[list[str]]  # for a dry run, the occurrences that would run


class ScheduleDay(TypedDict, total=False):
    """The results of a schedule's occurrences on one date, counted by result. The date is in the schedule's time
    zone.
    """

    date: str
    counts: dict[str, int]  # keys: missing, running, succeeded, failed, lost, cancelled, removed or unknown
    # How often the schedule is due on this date. `counts` may add up to less: with `?since_creation=true`, it omits
    # the occurrences from before the schedule's creation that have no run.
    occurrences: int
    run: str | None  # the id of the newest run for that day, which may have been removed
    previous: str  # the start of the time span that the day's occurrences cover
    at: str  # the end of the time span that the day's occurrences cover


class TaskState(TypedDict, total=False):
    """The name and state of a task."""

    name: str
    state: str


class ScheduledRun(TypedDict, total=False):
    """The latest run for one scheduled time, with the states of its tasks. A matrix counts as one task."""

    nominal: str
    run: RunReference
    tasks: list[TaskState]  # in the order of the pipeline file
    has_more_tasks: bool


class ScheduleGap(TypedDict, total=False):
    """A period in which a schedule was due to run, but for which it has no successful run."""

    previous: str  # the start of the period
    at: str  # the end of the period
    date: str  # the date of the gap's first occurrence
    state: str  # missing, failed, lost or cancelled


class TriggerChange(TypedDict, total=False):
    """One change to a schedule or an `after` rule that results from replacing it."""

    kind: str  # schedule or after
    name: str
    field: str  # added, removed, owner, definition, with.NAME, or a setting such as cron
    description: str


class Schedule(_With, total=False):
    """A cron schedule: what it runs and when, its next occurrences, and the outcome of the last one."""

    id: str
    name: str
    project: str
    definition: str | None
    repository: str | None  # the repository in which `file` declares the schedule
    file: str | None
    action: str | None
    start_node: str | None
    owner: str
    # Why the schedule is stopped (its owner lost access), and how to take it over; "" if it is not stopped.
    stopped: str
    stop: OwnedStop | None  # set if it has stopped, or will stop when its owner's role lapses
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
    gaps: NotRequired[list[ScheduleGap]]  # the most recent gaps, oldest first; omitted in schedule lists
    created_at: str
    changed_at: str
    warnings: NotRequired[list[Finding]]
    changes: NotRequired[list[TriggerChange] | None]  # present right after the schedule is set; None if it is new


class CrontabTimes(TypedDict, total=False):
    """The next occurrences of a cron expression, with warnings about parts that are easy to misread."""

    next: list[str]
    warnings: list[Finding]


class Delivery(TypedDict, total=False):
    """A webhook delivery that started a run."""

    at: str
    run: RunReference


class Webhook(_With, total=False):
    """A webhook trigger: what it runs, and how it uses payloads. `secret` is present only if it was just generated."""

    id: str
    name: str
    project: str
    path: str
    definition: str | None
    action: str | None
    owner: str
    stopped: str  # why the webhook is stopped (its owner lost access), and how to take it over; "" if it is not stopped
    stop: OwnedStop | None  # set if it has stopped, or will stop when its owner's role lapses
    inputs: dict[str, str]  # for each input of the pipeline, a path in the payload, such as "head_commit.id"
    when: dict[str, list[Any]]  # the accepted values, by path in the payload; every path must match
    untrusted: bool | dict[str, list[Any]]  # runs are untrusted always, never, or if a path has one of these values
    events: list[str]  # the events that start a run; all if empty
    changes: list[str]  # if set, a push must change a file that matches one of these patterns
    window_s: float  # how long duplicate deliveries are detected
    created_at: str
    changed_at: str
    deliveries: NotRequired[list[Delivery]]  # the most recent deliveries that started runs
    is_new: NotRequired[bool]
    secret: NotRequired[str]
    warnings: NotRequired[list[Finding]]


_WrittenWith = TypedDict("_WrittenWith", {"with": str}, total=False)


class WebhookSource(_WrittenWith, total=False):
    """The action or pipeline file that a webhook runs.

    `with` holds the inputs that have fixed values, as a YAML string with one line per input. Requests accept `with` in
    the same form.
    """

    action: str | None
    definition: str | None


class DeliveryTaken(TypedDict, total=False):
    """The response that a master sends to the caller of a webhook: whether the request started a run.

    `run` is the run that was started. If no run was started, `skipped` gives the reason. If the cluster had no leader,
    the request was stored for later processing under the id in `kept`.
    """

    run: NotRequired[RunReference]
    is_new: NotRequired[bool]
    skipped: NotRequired[str]
    kept: NotRequired[str]
    pong: NotRequired[bool]  # the request was only a ping


class AfterRun(TypedDict, total=False):
    """The condition under which a pipeline starts after another: a run of `pipeline` must finish in `state`."""

    pipeline: str
    state: str
    # `branches` and `tags` are present if the rule follows refs other than the default branch.
    branches: NotRequired[list[str]]
    tags: NotRequired[list[str]]


class FollowedRun(TypedDict, total=False):
    """A finished upstream run, and the downstream run that it triggered."""

    at: str
    after: RunReference
    depth: int  # the downstream run's number in a chain of runs that start one another
    outcome: str
    reason: str
    run: RunReference | None


_After = TypedDict("_After", {"after": list[AfterRun], "with": dict[str, Any]}, total=False)


class FollowingDefinition(_After, total=False):
    """A pipeline file with `after` rules, which runs when runs of other pipelines finish."""

    id: str
    name: str
    project: str
    owner: str
    stopped: str  # why the rule is stopped (its owner lost access), and how to take it over; "" if it is not stopped
    stop: OwnedStop | None  # set if it has stopped, or will stop when its owner's role lapses
    latest: list[FollowedRun]
    created_at: str
    changed_at: str


class TriggersSet(TypedDict, total=False):
    """The schedules and `after` rules that were set up from a submitted pipeline file."""

    schedules: list[Schedule]
    after: FollowingDefinition | None
    warnings: list[Finding]
    changes: list[TriggerChange] | None  # None if the pipeline had no triggers before


class Receiver(TypedDict, total=False):
    """A notification channel ("receiver"). Only the host of its URL and the names of its headers are shown."""

    name: str
    url: str
    on: list[str]
    pipelines: list[str] | None  # None: all pipelines
    body: str
    format: str  # body format if there is no template: json, slack, teams, discord or mattermost
    headers: list[str]
    has_secret: bool
    allows_untrusted: bool  # pipeline files of external contributors may use this channel
    owner: str
    stopped: str  # why the channel is stopped (its owner lost access), and how to take it over; "" if it is not stopped
    stop: OwnedStop | None  # set if it has stopped, or will stop when its owner's role lapses
    changed_at: str
    warnings: NotRequired[list[Finding]]  # warnings about the template, returned when the channel is set


class NoticeTried(TypedDict, total=False):
    """The result of sending a test notification."""

    is_delivered: bool
    status: int | None
    reason: str

"""Answers about runs."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from pistage.api_types.approvals import Approval
from pistage.api_types.common import Finding, RunCaption
from pistage.api_types.explanations import AttemptHead, ExplainedTask, TaskReuse
from pistage.api_types.holds import Hold
from pistage.api_types.shells import Debugged


class RunReference(TypedDict, total=False):
    """A run, as others name it."""

    id: str
    name: str
    number: int
    state: NotRequired[str]


class StartedBy(TypedDict, total=False):
    """What started a run."""

    kind: str
    name: str
    nominal: str | None  # the time of a schedule that the run is for
    run: str | None  # the run before it
    title: NotRequired[str]


class ShownPullRequest(TypedDict, total=False):
    """A request to merge `branch` into `base`."""

    number: int
    title: str
    author: str  # the login at the forge
    branch: str
    base: str
    is_fork: bool
    url: str


class RunGit(TypedDict, total=False):
    """The commit that a run is of. What does not apply or is not known is ""; addresses are of HTTP or HTTPS."""

    repository: str  # "" for a working tree
    event: str  # push, tag, pull_request, schedule or local
    ref: str
    branch: str  # of a push or a schedule
    tag: str
    commit: str
    subject: str  # the first line of the message
    message: NotRequired[str]  # not in lists
    author: str  # the name in the commit, which its maker chose
    sender: str  # the login of who pushed
    file: str
    pull_request: ShownPullRequest | None
    url: str  # the page of the repository
    commit_url: str


class ConcurrencyGroup(TypedDict, total=False):
    """The group of runs that a run belongs to, and how many of them there may be at one time."""

    group: str
    limit: int


class NoticeOfRun(TypedDict, total=False):
    """A notice of a run's end, or of an approval: to whom, and what became of it."""

    delivery: str
    receiver: str | None
    url: str | None  # of a receiver without a name, only the host
    state: str
    tries: int
    status: int | None
    reason: str
    due_at: str | None
    created_at: str
    ended_at: str | None


class PlannedStep(TypedDict, total=False):
    """A step as it is planned."""

    id: str
    name: str
    image: str
    action: str | None


class ShownUsage(TypedDict, total=False):
    """What a step has used, and what its container reserves; None if that has no limit."""

    cpu_s: float  # processor time
    memory_bytes: int  # the most that was resident at one time
    cpus_reserved: float | None
    memory_reserved_bytes: int | None
    hint: str  # "" unless the two are far apart, or it came near a limit


class Step(PlannedStep, total=False):
    """A step of an attempt."""

    state: str
    failure: str | None
    exit_code: int | None
    reason: str
    container: str
    note: str | None  # what was found of its cache
    started_at: str | None
    finished_at: str | None
    stdout_bytes: int | None  # bytes printed
    stderr_bytes: int | None
    stdout_missing: int | None  # bytes of that which are missing
    stderr_missing: int | None
    stdout_sha256: str | None
    stderr_sha256: str | None
    usage: ShownUsage | None  # once it has ended; steps of less than 0.2 s are not measured


class AttemptImage(TypedDict, total=False):
    """An image of the steps or services of an attempt."""

    name: str
    digest: str | None  # null for an image that came from no registry


class Attempt(AttemptHead, total=False):
    """One execution of a task on one agent."""

    id: str
    runtime: str
    images: list[AttemptImage]
    fence: int
    assigned_at: str | None
    steps: list[Step]
    services: list[Step]  # the logs of each are those of the step with its id
    holds: list[Hold]  # also those that have ended


class TestCounts(TypedDict, total=False):
    """How tests ended, and how long all of them took."""

    passed: int
    failed: int
    skipped: int
    time_s: float
    is_incomplete: bool  # there, and true, if a report is missing, has no tests, or was not read to its end


class Task(TypedDict, total=False):
    """A task of a run."""

    name: str
    state: str
    reason: str
    kept_from: str | None  # the earlier run whose attempts are shown
    reuse: TaskReuse | None  # once the leader has looked for an earlier result
    cancel_reason: str | None
    cleanup_until: str | None  # when its cleanup after a cancel is ended
    queue_timeout_s: float | None
    on_partition: str
    retry_limits: dict[str, int]  # retries after each kind of failure
    hold_s: int  # for how long a step that fails is held
    holds: list[Hold]  # of the steps that are held now; they and the task are `running`
    waiting: str  # why a queued task waits
    is_placeable: bool  # whether an existing agent could ever take it
    background_steps: list[str]  # `async` steps that it still waits for, once all others have ended
    needs: list[str]
    started_at: str | None
    finished_at: str | None
    attempts: list[Attempt]
    steps: list[PlannedStep]
    outputs: dict[str, Any]  # what its steps left for later tasks, by name
    has_more_outputs: bool  # they are too large to be shown with all other tasks: ask for this task alone
    leg_of: str | None  # the task whose matrix made it
    matrix: dict[str, Any]  # the values of a leg, by name
    may_fail: bool  # its failure does not fail the run
    approval: Approval | None  # once it is asked for; the task is pending while that waits
    tests: TestCounts | None  # what the reports of its last attempt say


class RunHead(RunCaption, total=False):
    """A run without its tasks, as in lists."""

    id: str
    number: int
    name: str
    project: str
    owner: str
    started_by: StartedBy
    git: RunGit | None
    is_untrusted: bool  # it was made for a stranger
    debugged: Debugged | None
    state: str
    reason: str
    is_cancelling: bool
    is_undeployed: bool  # its check has passed: it is cancelled only since a deployment with `approve` did not run
    awaits_approval: list[str]  # the tasks that wait for one
    held: list[str]  # the tasks that have a held step
    awaits_person: bool  # one of these two lists has a task
    priority: int
    queue: str
    concurrency: ConcurrencyGroup | None
    retry_of: str | None  # the run that it retries
    retry_of_number: int | None
    notes: list[str]
    is_pinned: bool  # its output is kept regardless of retention
    output_bytes: int | None  # of its steps, once it has ended
    output_dropped_at: str | None
    output_dropped_reason: str
    created_at: str
    started_at: str | None
    finished_at: str | None
    idle_s: float  # how long it only waited for approvals after its start; its duration leaves that out
    idle_since: str | None  # when such a wait began that has not ended, and is not in `idle_s` yet
    task_counts: dict[str, int]  # by state


class Run(RunHead, total=False):
    """A run; in lists it comes without `tasks`."""

    tasks: list[Task]
    notices: list[NoticeOfRun]
    warnings: NotRequired[list[Finding]]  # about its pipeline file; the response to a submission has more
    applied_index: int


class Why(RunHead, total=False):
    """A run whose `tasks` explain their state; `more` is how many tasks were left out."""

    tasks: list[ExplainedTask]
    notices: NotRequired[list[NoticeOfRun]]
    warnings: NotRequired[list[Finding]]
    more: int
    applied_index: int


class MadeRun(TypedDict, total=False):
    """A run of a batch."""

    id: str
    number: int


class MadeRuns(TypedDict, total=False):
    """The runs of a batch, in the order of the request."""

    items: list[MadeRun]
    warnings: list[Finding]
    applied_index: int


class TimedRun(TypedDict, total=False):
    """When a run began and ended."""

    id: str
    number: int
    state: str
    created_at: str
    started_at: str | None
    finished_at: str | None
    idle_s: float  # how long it only waited for approvals between these two
    awaits_person: bool
    is_undeployed: bool


class PipelineRuns(TypedDict, total=False):
    """The last runs of a pipeline, the newest first."""

    name: str
    runs: list[TimedRun]


class RunEvent(TypedDict, total=False):
    """An event of a run. Each kind has more keys."""

    id: int
    kind: str
    at: str


#: What is run: the text of a definition, the name of an action that has this text, or both.
Source = TypedDict(
    "Source",
    {
        "definition": str | None,
        "action": str | None,
        "start_node": str | None,
        "with": dict[str, Any],
        "untrusted": bool,
        "git": NotRequired[RunGit],
        "inputs": NotRequired[dict[str, Any]],
    },
    total=False,
)


class Retention(TypedDict, total=False):
    """How long output of a pipeline is kept, with None for no limit, and how much there is."""

    name: str  # "*" stands for all pipelines without a setting of their own
    age_s: float | None
    bytes_max: int | None
    runs_max: int | None
    history_age_s: float | None  # of the runs themselves
    history_runs_max: int | None
    is_set: bool  # something was said about it
    runs: int  # ended runs that have their output; for "*" of all pipelines
    output_bytes: int
    warnings: NotRequired[list[Finding]]

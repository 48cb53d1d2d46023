"""API response types for runs and their tasks, attempts and steps."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.approvals import Approval
from pistage.api_types.common import Finding, RunCaption
from pistage.api_types.explanations import AttemptHead, ExplainedTask, TaskReuse
from pistage.api_types.holds import Hold
from pistage.api_types.problems import Problem
from pistage.api_types.shells import Debugged
from pistage.api_types.stops import OwnedStop


class RunReference(TypedDict, total=False):
    """A short reference to a run, used in other responses."""

    id: str
    name: str
    number: int
    state: NotRequired[str]


class StartedBy(TypedDict, total=False):
    """The trigger or user action that started a run."""

    kind: str
    name: str
    nominal: str | None  # the scheduled time that the run is for
    run: str | None  # the upstream run
    title: NotRequired[str]


class ShownPullRequest(TypedDict, total=False):
    """A pull request, which proposes to merge `branch` into `base`."""

    number: int
    title: str
    author: str  # login at the Git provider
    branch: str
    base: str
    is_fork: bool
    is_merged: bool  # true only in a run for the event `pull_request_closed`
    url: str


class RunRemote(TypedDict, total=False):
    """The origin of a remote run: the repository that the working tree is a clone of, and the user who uploaded it."""

    repository: str
    user: str


class RunGit(TypedDict, total=False):
    """The Git context of a run: its repository, ref, commit and event.

    Fields that do not apply or are unknown are empty strings. URLs use HTTP or HTTPS.
    """

    repository: str  # "" for a working tree
    event: str  # push, tag, pull_request, pull_request_closed, schedule, manual or local
    ref: str
    branch: str  # set for pushes and schedules
    tag: str
    commit: str
    subject: str  # the first line of the message
    message: NotRequired[str]  # omitted in lists
    author: str  # the author name in the commit, which the committer can choose freely
    sender: str  # the login of the user who pushed, or who started the run manually
    file: str
    pull_request: ShownPullRequest | None
    url: str  # the repository's web page
    commit_url: str
    remote: NotRequired[RunRemote]  # only for a run of `pistage run --remote`


class ConcurrencyGroup(TypedDict, total=False):
    """The concurrency group of a run, and how many of the group's runs may be active at once."""

    group: str
    limit: int


class NoticeOfRun(TypedDict, total=False):
    """A notification about a finished run or an approval request, with its recipient and delivery state."""

    delivery: str  # the notification's id
    receiver: str | None
    url: str | None  # set if the notification channel has no name; contains only the host of its URL
    state: str
    tries: int
    status: int | None
    reason: str
    due_at: str | None
    created_at: str
    ended_at: str | None


class PlannedStep(TypedDict, total=False):
    """A step as it appears in the run's plan."""

    id: str
    name: str
    image: str
    action: str | None


class ShownUsage(TypedDict, total=False):
    """A step's CPU and memory usage, and its container's reservations.

    A reservation is null if the container has no limit.
    """

    cpu_s: float  # processor time
    memory_bytes: int  # peak resident memory
    cpus_reserved: float | None
    memory_reserved_bytes: int | None
    hint: str  # "" unless usage is far from the reservation or came close to a limit


class Step(PlannedStep, total=False):
    """The state, result and log sizes of a step in one attempt."""

    state: str
    failure: str | None
    exit_code: int | None
    reason: str
    container: str
    note: str | None  # the result of the step's cache lookup
    started_at: str | None
    finished_at: str | None
    stdout_bytes: int | None  # bytes printed
    stderr_bytes: int | None
    stdout_missing: int | None  # how many of the printed bytes are missing from the logs
    stderr_missing: int | None
    stdout_sha256: str | None
    stderr_sha256: str | None
    usage: ShownUsage | None  # set once the step has finished; steps shorter than 0.2 s are not measured


class AttemptImage(TypedDict, total=False):
    """A container image that an attempt's steps or services used."""

    name: str
    digest: str | None  # null if the image did not come from a registry


class Attempt(AttemptHead, total=False):
    """One execution of a task on one agent."""

    id: str
    runtime: str
    images: list[AttemptImage]
    failed_step: str | None  # the id of the step that failed the attempt
    fence: int  # the fencing token, which is higher for each later attempt of the task
    assigned_at: str | None
    steps: list[Step]
    services: list[Step]  # request a service's logs as if its id were a step id
    holds: list[Hold]  # current and past pauses


class TestCounts(TypedDict, total=False):
    """The number of passed, failed and skipped tests, and their total duration."""

    passed: int
    failed: int
    skipped: int
    time_s: float
    is_incomplete: bool  # present and true if a report is missing, has no tests, or was not read completely


class TaskPhase(TypedDict, total=False):
    """A part of a task's time, such as `waiting`, `checkout`, `cache_restore` or one `step`."""

    name: str
    duration_s: float
    step: NotRequired[str]  # the id of the step


class AwaitedRun(TypedDict):
    """A run that a task's `wait` accepted."""

    id: str
    pipeline: str
    number: int | None  # None if the run was removed
    date: str | None  # its logical date; None if the run was removed
    # This run's result is outdated: there is a newer run for the same scheduled time, or a backfill is going to start
    # one.
    is_replaced: bool


class Task(TypedDict, total=False):
    """A task of a run, with its state, attempts and outputs."""

    name: str
    state: str
    reason: str
    cause: dict[str, Any] | None  # `reason` as a `code` with fields
    kept_from: str | None  # the earlier run whose result this task reuses; the attempts shown are from that run
    reuse: TaskReuse | None  # set once the leader has searched for an earlier result
    cancel_reason: str | None
    cleanup_until: str | None  # deadline for cleanup after a cancellation
    queue_timeout_s: float | None
    on_partition: str  # `kill` or `continue`: what happens to the task if its agent is cut off from the masters
    retry_limits: dict[str, int]  # allowed retries for each kind of failure
    hold_s: int  # how long a failed step stays paused
    holds: list[Hold]  # currently paused steps; both they and the task are in state `running`
    waiting: str  # why a queued task waits
    is_placeable: bool  # whether any existing agent could ever run the task
    background_steps: list[str]  # `async` steps that are still running after all other steps have finished
    needs: list[str]
    started_at: str | None
    finished_at: str | None
    # Set once the task has finished. The phases cover the time from the end of its dependencies to `finished_at`.
    phases: list[TaskPhase]
    attempts: list[Attempt]
    steps: list[PlannedStep]
    outputs: dict[str, Any]  # values that the steps produced for later tasks, by name
    has_more_outputs: bool  # the outputs are too large to return with all other tasks; request this task alone
    leg_of: str | None  # for a matrix job, the task that defines the matrix
    # A "call" is a task that runs another pipeline, whose tasks become the call's members. A call may run that pipeline
    # several times, with different values. Each such repetition is an "item", and is listed as a task too.
    called_by: str | None  # for a member, the call or item that directly contains this task
    call: str | None  # for a call or an item, the called pipeline; this task's `needs` then include its members
    matrix: dict[str, Any]  # the values of a matrix job or of an item, by name
    may_fail: bool  # a failure of this task does not fail the run
    approval: Approval | None  # set once approval is requested; the task is pending until the decision
    tests: TestCounts | None  # test results from the last attempt's reports
    awaited_runs: list[AwaitedRun]  # for a task with `wait`, the runs that it waited for; set once the wait has ended
    awaited_runs_left_out: int  # how many runs `awaited_runs` omits; request this task alone to get all of them


class RetryPreview(TypedDict):
    """What a retry would run besides the requested tasks and their dependents, and what is newer than its plan."""

    # Tasks that succeeded, but must run again because their volumes, networks, artifacts, deployments or waits are
    # outdated.
    also_repeated: list[str]
    warnings: list[Finding]  # given if an action has a newer version


class RunHead(RunCaption, total=False):
    """A summary of a run without its tasks, as shown in run lists."""

    id: str
    number: int
    name: str
    project: str
    owner: str
    started_by: StartedBy
    git: RunGit | None
    is_untrusted: bool  # an external contributor may have caused the run
    debugged: Debugged | None  # who opened debug shells in this run, or in a run from which it is derived
    state: str
    reason: str
    cause: dict[str, Any] | None  # `reason` as a `code` with fields
    is_cancelling: bool
    # The run is cancelled only because a deployment that needs approval did not run, so its commit status is still a
    # success.
    is_undeployed: bool
    awaits_approval: list[str]  # tasks that are waiting for approval
    held: list[str]  # tasks that have a paused step
    awaits_person: bool  # `awaits_approval` or `held` is not empty
    priority: int
    queue: str
    concurrency: ConcurrencyGroup | None
    retry_of: str | None  # the run that this run retries
    retry_of_number: int | None
    notes: list[str]  # remarks about the run that are shown to users
    is_pinned: bool  # the logs are exempt from retention limits
    output_bytes: int | None  # total size of the step logs, once the run has finished
    output_dropped_at: str | None
    output_dropped_reason: str
    created_at: str
    started_at: str | None
    finished_at: str | None
    idle_s: float  # time after the start spent only waiting for approvals; excluded from the duration
    idle_since: str | None  # start of an ongoing wait for approval, which `idle_s` does not include yet
    task_counts: dict[str, int]  # number of tasks in each state


class WithheldWork(TypedDict):
    """A cause for which a remote run skips a task, or some of its steps or matrix jobs."""

    task: str
    # What the work needs, but an untrusted run may not have: secret, id_token, provider_token, publish, deployment,
    # wait, agent, approval, action, call or task.
    need: str
    name: str  # of the secret, the environment, the action, the called file or the other task; otherwise ""
    is_whole: bool  # the whole task is skipped


class Run(RunHead, total=False):
    """A run with its tasks and notifications. Run lists omit `tasks`."""

    tasks: list[Task]
    called_commits: NotRequired[dict[str, str]]  # the commit of each file that is called from another repository
    critical_path: list[str]  # once finished: the chain of tasks that determined the run's duration
    notices: list[NoticeOfRun]
    warnings: NotRequired[list[Finding]]  # warnings about the pipeline file; the response to a submission has more
    errors: NotRequired[list[Finding]]  # the errors of an invalid pipeline file
    # Why no retry can work: `refused`, `repository_removed`, `fork_rule_changed`, `pull_request_edited` or
    # `tree_expired`.
    retry_obstacle: NotRequired[str]
    is_rollback: NotRequired[bool]  # the run repeats the deployment of `retry_of` to roll an environment back
    # A repository "stops" if, for example, the user who added it loses their role. For a run that was refused because
    # of that, this gives the reason, for as long as the stop lasts.
    stop: NotRequired[OwnedStop]
    withheld: NotRequired[list[WithheldWork]]  # what a remote run skips, because it is untrusted
    applied_index: int  # the index of the last Raft log entry that this response reflects


class Why(RunHead, total=False):
    """A run with an explanation of each task's state. `more` is the number of tasks that were omitted."""

    tasks: list[ExplainedTask]
    notices: NotRequired[list[NoticeOfRun]]
    warnings: NotRequired[list[Finding]]
    errors: NotRequired[list[Finding]]
    stop: NotRequired[OwnedStop]
    contradictions: NotRequired[list[Problem]]  # for example, failed tests in a task that succeeded
    more: int
    applied_index: int


class MadeRun(TypedDict, total=False):
    """A run that a batch submission created."""

    id: str
    number: int


class MadeRuns(TypedDict, total=False):
    """The runs that a batch submission created, in request order."""

    items: list[MadeRun]
    warnings: list[Finding]
    applied_index: int


class TimedRun(TypedDict, total=False):
    """A run's state and its creation, start and finish times."""

    id: str
    number: int
    state: str
    created_at: str
    started_at: str | None
    finished_at: str | None
    idle_s: float  # time between start and finish spent only waiting for approvals
    awaits_person: bool
    is_undeployed: bool


class PipelineRuns(TypedDict, total=False):
    """The most recent runs of a pipeline, newest first."""

    name: str
    runs: list[TimedRun]


class RunEvent(TypedDict, total=False):
    """An event in a run's history. Each `kind` of event has additional keys."""

    id: int
    kind: str
    at: str


#: The source of a run: the text of a pipeline file, the name of an action, or an action's name together with its text.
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
    """A pipeline's retention limits and the current size of its logs. Null means no limit."""

    name: str  # "*" represents all pipelines that have no settings of their own
    age_s: float | None
    bytes_max: int | None
    runs_max: int | None
    history_age_s: float | None  # applies to the run records, not their logs
    history_runs_max: int | None
    is_set: bool  # retention was configured explicitly
    runs: int  # finished runs that still have logs; for "*", across all pipelines
    output_bytes: int
    warnings: NotRequired[list[Finding]]

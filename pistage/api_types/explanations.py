"""API response types that explain why a task is waiting, running or finished, for `pistage why`."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.approvals import Approval
from pistage.api_types.holds import Hold
from pistage.api_types.problems import Problem


class NeededTask(TypedDict, total=False):
    """A dependency that a task is waiting for, with its state."""

    task: str
    state: str


class AgentRefusal(TypedDict, total=False):
    """The reasons why one agent cannot run a task."""

    id: str
    name: str
    reasons: list[str]
    is_own: NotRequired[bool]  # the agent is dedicated to the task's project


class Turn(TypedDict, total=False):
    """The position of a waiting task in its queue."""

    place: int
    count: int
    behind: str | None  # the user who has the most tasks ahead of this task


class Advice(TypedDict):
    """What to do, as a sentence and as a `code` with fields."""

    hint: str
    remedy: dict[str, Any]  # the same advice for programs: the key "code" names it, and the other keys give details


class AdvisedFact(Advice):
    """The `problem` of a cause: its fact without a command, and what to do."""

    detail: str  # what is wrong; the inherited fields say how to fix it


class Waiting(TypedDict, total=False):
    """The reasons why a queued task has not started yet."""

    since: str
    until: str | None  # when the wait times out, if it has a timeout
    holds: list[str]  # sentences that say what holds the task back
    turn: Turn | None
    is_placeable: bool
    agents: list[AgentRefusal]  # agents that accept tasks of this project
    other_agents: NotRequired[str]  # why the other agents do not accept them
    brief: str  # a one-line summary of the wait
    remedies: NotRequired[list[Advice]]  # what would let an agent take the task


class Running(TypedDict, total=False):
    """The agent and attempt of a running task."""

    agent_id: str
    agent_name: str | None
    attempt: int
    is_accepted: bool  # the agent has started the attempt; until then, it is only assigned
    is_connected: bool  # whether the agent has a session with the leader
    waits_until: str | None  # when the attempt is given up unless the agent reconnects; null while it is connected
    since: str | None
    background_steps: list[str]  # `async` steps that are still running after all other steps have finished


class Cancellation(TypedDict, total=False):
    """The cancellation of a task or of its whole run: when, by whom and why."""

    at: str
    by: str | None
    reason: str
    of: str  # what was cancelled: "task" or "run"


class AttemptHead(TypedDict, total=False):
    """A summary of one attempt of a task: its agent, start and finish times, and result."""

    number: int
    agent_id: str
    agent_name: str | None
    is_returned: bool  # the agent returned the task before any step started, so no retry was used
    is_not_yet: bool  # the task polls with `wait.every`, and this attempt exited with 75, which means "try again later"
    state: str
    failure: str | None
    exit_code: int | None
    reason: str
    started_at: str | None
    finished_at: str | None


class ExplainedAttempt(AttemptHead, total=False):
    """An attempt of a task, with details of the retry that followed it, if any."""

    retried_at: str | None
    memory_bytes_then: int | None  # the memory given to the next attempt, if it was increased


class TaskReuse(TypedDict, total=False):
    """Whether a task was skipped by reusing the result of an earlier run, as the pipeline key `reuse` allows.

    If the result was reused (`is_hit`), the task shows the attempts from the earlier run. The task's `kept_from` field
    names that run.
    """

    is_hit: bool
    reason: str  # the reason for a miss, such as which inputs changed
    saved_s: float | None  # time saved by a hit: the task's duration in the earlier run


class DefaultBranchResult(TypedDict, total=False):
    """What the recent runs of the default branch show about a test that failed."""

    branch: str
    state: str  # flaky, failing, not_failing (it passed, was skipped or does not exist) or unknown
    run: str | None  # the title of the run that shows this, such as CI#41


class ExplainedProblem(Problem, total=False):
    """An annotation or a failed test of a failed task."""

    text: NotRequired[str]  # the start and the end of a failed test's output
    default_branch: NotRequired[DefaultBranchResult]  # set for a test if the pipeline runs on a default branch


class TaskFailure(TypedDict, total=False):
    """What went wrong in the last attempt of a failed task."""

    attempt: int
    step: str | None  # the id of the failed step; null if the task failed outside its steps
    step_name: str | None
    problems: list[ExplainedProblem]
    omitted: int  # the number of further problems
    reproduce: list[str]  # shell commands that run the task in a clone; empty unless the run has a commit


class ExplainedTask(TypedDict, total=False):
    """A task with an explanation of its current state."""

    name: str
    state: str
    reason: str
    cause: dict[str, Any] | None  # `reason` for programs: the key "code" names it, and the other keys give details
    kept_from: str | None
    reuse: TaskReuse | None
    retry_limits: dict[str, int]
    # A task with `call` runs another pipeline, possibly once for each item of a list. For a task of that other
    # pipeline, this names the calling task or the item.
    called_by: str | None
    needs: list[NeededTask]  # only the dependencies in the task's own pipeline
    waiting: Waiting | None
    approval: Approval | None
    running: Running | None
    holds: list[Hold]  # steps that are currently paused after a failure
    cancelled: Cancellation | None
    attempts: list[ExplainedAttempt]
    failure: NotRequired[TaskFailure]  # set for the first few failed tasks

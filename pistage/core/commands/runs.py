"""Commands that submit, retry, cancel and reprioritise runs, and expire waiting tasks."""

from __future__ import annotations

from typing import Annotated

from pistage.core.commands.holds import ResumeTask
from pistage.core.commands.reuse import DecideReuse
from pistage.core.field_versions import Since
from pistage.core.plans.plan import Constraint, Plan
from pistage.value import Frozen, Tagged


class SubmitRun(Tagged, tag="submit_run"):
    """Make a run. Repeating `request_key` gives the same answer, or is refused if `request_sha256` differs.

    `request_key` is the client's Idempotency-Key, or None for a submission that is not protected against repetition.
    """

    at: int = 0
    run_id: str
    project: str
    owner: str
    plan: Plan
    source: str  # the document as it was submitted
    request_key: str | None = None
    request_sha256: str = ""
    is_untrusted: Annotated[bool, Since(4)] = False
    schedule: Annotated[str, Since(5)] = ""  # that is run by hand
    repository_id: Annotated[str, Since(5)] = ""  # of a manual run: the one whose commit was read


class NewRun(Frozen):
    """A run of a batch: its id, and the index of its plan."""

    run_id: str
    plan: int


class SubmitRuns(Tagged, tag="submit_runs"):
    """Make many runs of one document at once, in this order: all or none.

    Runs with the same parameters share a plan, so that the log holds it once and masters prepare it once. `request_key`
    protects the whole batch, as in `SubmitRun`.
    """

    at: int = 0
    project: str
    owner: str
    plans: tuple[Plan, ...]
    runs: tuple[NewRun, ...]
    source: str  # the document as it was submitted
    request_key: str | None = None
    request_sha256: str = ""

    def __post_init__(self) -> None:
        # Checked before the command is proposed, since it would stop every master that applies it.
        if not all(0 <= run.plan < len(self.plans) for run in self.runs):
            raise ValueError("a run of the batch has no plan")


class CancelRun(Tagged, tag="cancel_run"):
    """Cancel a run. Running tasks stay `running` until their agent has verified that their processes are gone.

    Cleanup work continues for some time, unless `is_final`, which also applies to a run that is being cancelled.
    """

    at: int = 0
    run_id: str
    owner: str
    reason: str
    is_final: Annotated[bool, Since(2)] = False


class CancelTask(Tagged, tag="cancel_task"):
    """Cancel one task of a run; tasks that need it are skipped. `is_final` is as in `CancelRun`."""

    at: int = 0
    run_id: str
    task: str
    owner: str
    reason: str
    is_final: Annotated[bool, Since(2)] = False


class RetryRun(Tagged, tag="retry_run"):
    """Make a new run of the plan of an ended one. Tasks in `kept` are not run again: their results are taken over.

    Refused unless each task in `kept` has succeeded. `request_key` is as in `SubmitRun`. `hold_s` replaces that of
    its tasks. With `rolls_back` it is a rollback of that environment, refused unless that run has deployed there.
    """

    at: int = 0
    run_id: str
    retry_of: str
    owner: str
    kept: tuple[str, ...] = ()
    hold_s: Annotated[int, Since(4)] = 0
    rolls_back: Annotated[str, Since(5)] = ""
    request_key: str | None = None
    request_sha256: str = ""


class MarkDebugged(Tagged, tag="mark_debugged", since=4):
    """Mark a run for good, before `owner` gets a shell beside a step of it. Refused unless the attempt runs.

    `agent_id` and the beginning of the `command` are for the audit trail.
    """

    at: int = 0
    run_id: str
    task: str
    attempt_id: str
    step: str
    owner: str
    agent_id: str
    command: str = ""


class SetRunPriority(Tagged, tag="set_run_priority"):
    """Change the priority of a run that has not ended, which matters for its waiting tasks."""

    at: int = 0
    run_id: str
    priority: int
    owner: str


class ExpireTask(Tagged, tag="expire_task"):
    """Fail a task whose queue timeout is over. Refused if it does not wait, or has time left."""

    at: int = 0
    run_id: str
    position: int


class Leg(Frozen):
    """A leg of a matrix, a task of its own. `matrix` is the JSON of its values; the rest is as in `Resolution`."""

    label: str  # its name is that of the matrix, a colon and this
    matrix: str
    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    may_fail: bool = False


class Resolution(Frozen):
    """What became known of a task when all that it needs had ended.

    `values` has one for each of the `late` of its plan, in that order; `constraints` are those of its agent among them.
    Or else there is a reason to skip it, or why it fails. A matrix has `legs` instead.
    """

    run_id: str
    position: int
    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    failure: str | None = None
    legs: tuple[Leg, ...] = ()


class ResolveTasks(Tagged, tag="resolve_tasks", since=2):
    """Resolve tasks whose late values are due, so that they can be placed. Those that are not due stay as they are."""

    at: int = 0
    resolutions: tuple[Resolution, ...]


RunCommand = (
    SubmitRun
    | SubmitRuns
    | RetryRun
    | CancelRun
    | CancelTask
    | ResumeTask
    | MarkDebugged
    | SetRunPriority
    | ExpireTask
    | ResolveTasks
    | DecideReuse
)

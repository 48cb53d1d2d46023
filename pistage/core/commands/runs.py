"""Commands that submit, retry, cancel and reprioritise runs, and expire waiting tasks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pistage.core.commands.holds import ResumeTask
from pistage.core.plans.plan import Constraint, Plan


@dataclass(frozen=True, slots=True, kw_only=True)
class SubmitRun:
    """Make a run. Repeating `request_key` gives the same answer, or is refused if `request_sha256` differs.

    `request_key` is the client's Idempotency-Key, or None for a submission that is not protected against repetition.
    """

    kind: Literal["submit_run"] = "submit_run"
    at: int = 0
    run_id: str
    project: str
    owner: str
    plan: Plan
    source: str  # the document as it was submitted
    request_key: str | None = None
    request_sha256: str = ""
    is_untrusted: bool = False
    schedule: str = ""  # that is run by hand


@dataclass(frozen=True, slots=True, kw_only=True)
class NewRun:
    """A run of a batch: its id, and the index of its plan."""

    run_id: str
    plan: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SubmitRuns:
    """Make many runs of one document at once, in this order: all or none.

    Runs with the same parameters share a plan, so that the log holds it once and masters prepare it once. `request_key`
    protects the whole batch, as in `SubmitRun`.
    """

    kind: Literal["submit_runs"] = "submit_runs"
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


@dataclass(frozen=True, slots=True, kw_only=True)
class CancelRun:
    """Cancel a run. Running tasks stay `running` until their agent has verified that their processes are gone.

    Cleanup work continues for some time, unless `is_final`, which also applies to a run that is being cancelled.
    """

    kind: Literal["cancel_run"] = "cancel_run"
    at: int = 0
    run_id: str
    owner: str
    reason: str
    is_final: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CancelTask:
    """Cancel one task of a run; tasks that need it are skipped. `is_final` is as in `CancelRun`."""

    kind: Literal["cancel_task"] = "cancel_task"
    at: int = 0
    run_id: str
    task: str
    owner: str
    reason: str
    is_final: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryRun:
    """Make a new run of the plan of an ended one. Tasks in `kept` are not run again: their results are taken over.

    Refused unless each task in `kept` has succeeded. `request_key` is as in `SubmitRun`. `hold_s` replaces that of
    its tasks.
    """

    kind: Literal["retry_run"] = "retry_run"
    at: int = 0
    run_id: str
    retry_of: str
    owner: str
    kept: tuple[str, ...] = ()
    hold_s: int = 0
    request_key: str | None = None
    request_sha256: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MarkDebugged:
    """Mark a run for good, before `owner` gets a shell beside a step of it. Refused unless the attempt runs.

    `agent_id` and the beginning of the `command` are for the audit trail.
    """

    kind: Literal["mark_debugged"] = "mark_debugged"
    at: int = 0
    run_id: str
    task: str
    attempt_id: str
    step: str
    owner: str
    agent_id: str
    command: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SetRunPriority:
    """Change the priority of a run that has not ended, which matters for its waiting tasks."""

    kind: Literal["set_run_priority"] = "set_run_priority"
    at: int = 0
    run_id: str
    priority: int
    owner: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpireTask:
    """Fail a task whose queue timeout is over. Refused if it does not wait, or has time left."""

    kind: Literal["expire_task"] = "expire_task"
    at: int = 0
    run_id: str
    position: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Leg:
    """A leg of a matrix, a task of its own. `matrix` is the JSON of its values; the rest is as in `Resolution`."""

    label: str  # its name is that of the matrix, a colon and this
    matrix: str
    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    may_fail: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolution:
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


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolveTasks:
    """Resolve tasks whose late values are due, so that they can be placed. Those that are not due stay as they are."""

    kind: Literal["resolve_tasks"] = "resolve_tasks"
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
)

"""Raft commands that submit, retry, cancel and reprioritize runs, and that resolve and expire tasks.

`owner` is the user or service account that sent a command, and `known_by` lists who else could have sent it. For
example, Ada has seen the token that she created for the service account `deploy-bot`. A run that is submitted with that
token is owned by `deploy-bot` and known by Ada, so she also counts as having started it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.access import KnownBy
from pistage.core.commands.holds import ResumeTask
from pistage.core.commands.reuse import DecideReuse
from pistage.core.field_versions import Since
from pistage.core.plans.plan import Constraint, Plan, PlanWarning
from pistage.value import Frozen, Tagged, field


class SubmitRun(Tagged, tag="submit_run"):
    """Create a run.

    `request_key` is the client's Idempotency-Key, or None if the submission has none. Repeating a key returns the
    original result, or is rejected if `request_sha256` differs.
    """

    at: int = 0
    run_id: str
    project: str
    owner: str
    plan: Plan
    source: str  # the pipeline file as submitted
    request_key: str | None = None
    request_sha256: str = ""
    is_untrusted: Annotated[bool, Since(4)] = False
    schedule: Annotated[str, Since(5)] = ""  # the schedule that this run starts manually
    repository_id: Annotated[str, Since(5)] = ""  # for a manual run, the repository that the commit was read from
    known_by: KnownBy = ()
    # For a remote run: the number of files in the uploaded working tree, and their size in bytes.
    tree_files: Annotated[int, Since(8)] = 0
    tree_size: Annotated[int, Since(8)] = 0


class NewRun(Frozen):
    """One run to create in a batch submission (`SubmitRuns`). `plan` is an index into the batch's list of plans."""

    run_id: str
    plan: int


class SubmitRuns(Tagged, tag="submit_runs"):
    """Atomically create several runs of one pipeline file, in the given order.

    Runs with the same parameters share a plan, so that the Raft log stores it once and masters prepare it once.
    `request_key` makes the whole batch idempotent, as in `SubmitRun`.
    """

    at: int = 0
    project: str
    owner: str
    plans: tuple[Plan, ...]
    runs: tuple[NewRun, ...]
    source: str  # the pipeline file as submitted
    request_key: str | None = None
    request_sha256: str = ""
    known_by: KnownBy = ()

    def __post_init__(self) -> None:
        # Reject an invalid plan index before the command is proposed, because it would crash every master that applies
        # the command.
        if not all(0 <= run.plan < len(self.plans) for run in self.runs):
            raise ValueError("a run of the batch has no plan")


class CancelRun(Tagged, tag="cancel_run"):
    """Cancel a run. Running tasks stay `running` until their agent has verified that their processes have exited.

    Cleanup work gets a grace period unless `is_final` is set. `is_final` also takes effect on a run that is already
    being cancelled.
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
    """Retry a finished run by creating a new run with the same plan.

    - `kept` lists the tasks whose results are carried over instead of being rerun. They must all have succeeded.
    - `request_key` is the idempotency key, as in `SubmitRun`.
    - `hold_s` is how long a failed step is paused for debugging. It overrides the value in the original run's tasks.
    - `rolls_back` names an environment, and makes the new run a rollback of it. The original run must have deployed
      there.
    - `reruns_failed` is a legacy field. Masters of version 0.5.0 set it to rerun only the test files that had failed.
    - `warnings` tell the user that something newer exists than what the retry runs. Each replaces the original run's
      warnings with the same code.
    """

    at: int = 0
    run_id: str
    retry_of: str
    owner: str
    kept: tuple[str, ...] = ()
    hold_s: Annotated[int, Since(4)] = 0
    rolls_back: Annotated[str, Since(5)] = ""
    reruns_failed: Annotated[bool, Since(6)] = False
    warnings: Annotated[tuple[PlanWarning, ...], Since(8)] = ()
    request_key: str | None = None
    request_sha256: str = ""
    known_by: KnownBy = ()


class MarkDebugged(Tagged, tag="mark_debugged", since=4):
    """Permanently mark a run as debugged, before `owner` gets a debug shell in one of its steps.

    Rejected unless the attempt is running. `agent_id` and the start of `command` are recorded in the audit log.
    """

    at: int = 0
    run_id: str
    task: str
    attempt_id: str
    step: str
    owner: str
    agent_id: str
    command: str = ""
    known_by: KnownBy = ()


class SetRunPriority(Tagged, tag="set_run_priority"):
    """Change the priority of an unfinished run. This affects its waiting tasks."""

    at: int = 0
    run_id: str
    priority: int
    owner: str


class ExpireTask(Tagged, tag="expire_task"):
    """Fail a task whose queue timeout has expired. Rejected if the task is not waiting or still has time left."""

    at: int = 0
    run_id: str
    position: int


class Leg(Frozen):
    """A matrix job ("leg" in identifiers), which runs as a task of its own.

    `matrix` holds its matrix values as JSON; the other fields are as in `Resolution`.
    """

    label: str  # the job is named `<matrix task>:<label>`
    matrix: str
    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    may_fail: bool = False
    variant: Annotated[int | None, Since(7)] = None  # an index into `Task.variants`


class Resolution(Frozen):
    """The values of a task's runtime expressions, which the leader evaluates once the task's dependencies have
    finished.

    - `values` has one entry for each expression, in the order in which the task lists them (`Task.late`).
    - `constraints` holds the constraints on agent labels that the expressions produced.
    - `skip_reason` or `failure` is set instead if the task is to be skipped or to fail.
    - `legs` lists the matrix jobs to create, if the task is a matrix.
    - `partitions` is set if the task has both `split` and `reuse`. It records how test files were divided among jobs.
      A key is the digest of a list of files, and its value has, for each file, the number of the job that runs it.
    - `notes` are added to the run.
    """

    run_id: str
    position: int
    values: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    skip_reason: str | None = None
    failure: str | None = None
    legs: tuple[Leg, ...] = ()
    partitions: Annotated[Mapping[str, tuple[int, ...]], Since(6)] = field(default_factory=dict)
    notes: Annotated[tuple[str, ...], Since(8)] = ()


class ResolveTasks(Tagged, tag="resolve_tasks", since=2):
    """Store the evaluated runtime expressions of tasks, so that they can be scheduled.

    Tasks that are not awaiting evaluation are left unchanged.
    """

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

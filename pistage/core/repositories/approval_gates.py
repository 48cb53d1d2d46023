"""Computes the commit status of a run whose deployment is gated by a manual approval, or was superseded.

A gate is a deployment for which approval has been requested. The commit status ignores three kinds of tasks that have
not run, so a commit can pass without being deployed:

1. A gate that still waits, and the tasks that depend on it.
2. A gate that was called off, because it was denied or cancelled, and the tasks that were cancelled behind it.
3. A deployment that a newer one has superseded, even if it needed no approval. This does not apply if a task that
   depends on it was skipped as a result.

A task that has failed, or was cancelled after it started, is never ignored.

For example, with the tasks `test`, `deploy` and `smoke`, each of which needs the one before, the commit passes as soon
as `test` has, while `deploy` still waits for approval.

A "call" is a task that runs another pipeline, whose tasks it contains. A rollback is a run that deploys an earlier
version to one environment again.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from pistage.core.approvals import ApprovalState
from pistage.core.model import State
from pistage.core.plans.calls import calls_around, tasks_within
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.plan import When
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.values.stable_unicode import stable_repr

#: A wildcard in `run.failed_before`: any task may have failed, for example in a run that was removed.
ANY_TASK: Final = "*"
_FAILED: Final = (State.FAILED, State.LOST)


class CheckedTask(NamedTuple):
    """The state of one task, with the details that are needed to compute the commit status of its run."""

    name: str
    state: str
    reason: str
    needs: str  # JSON
    may_fail: bool
    has_passed_before: bool  # skipped by `paths`, because it passed in an earlier run
    has_run: bool
    environment: str | None
    has_begun: bool  # has acquired its environment's lock
    is_rollback: bool
    approval: str | None  # the approval's state, once it has been requested
    is_gated: bool  # a deployment with `approve`, or to an environment with approvers; it may not be a gate yet
    is_superseded: bool = False  # a deployment whose place a newer one has taken
    has_bad_leg: bool = False  # a matrix that cannot succeed because of one of its jobs ("legs")
    pauses: str = ""  # the kinds of pauses that hold the deployment back, separated by spaces
    # The same fact as `is_superseded`, but False until all masters are upgraded. It turns on a rule that older masters
    # lack: a superseded deployment may be ignored even if it is not a gate.
    is_replaced: bool = False
    is_optional: bool = False  # its own condition skips it, or it has `when: failure`
    caller: str | None = None  # the call that contains it
    when: str | None = None  # the keyword of its `when`, or None if its own condition skips it

    @property
    def has_failed(self) -> bool:
        return self.state in _FAILED and not self.may_fail

    @property
    def is_cancelled_unrun(self) -> bool:
        return self.state == State.CANCELLED and not self.has_run

    @property
    def is_called_off(self) -> bool:
        """Return whether the task was cancelled before it ran, and either is a deployment or was denied approval.

        An expired approval counts as denied, and a superseded deployment as cancelled.
        """
        is_declined = self.approval in {ApprovalState.REJECTED, ApprovalState.EXPIRED}
        return self.is_cancelled_unrun and (is_declined or self.environment is not None)


def check_without_gates(tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> tuple[State, str] | None:
    """Compute a run's commit status so that a deployment without approval does not block the commit.

    Tasks that have not run are ignored if they await a deployment approval or were denied approval. Return the state
    and reason from the remaining tasks, or None if the run's own state should be reported.

    `failed_before` names the tasks that already failed for this commit. These are never ignored, because a new wait for
    approval must not hide a failure.
    """
    gates = _gated_tasks(tasks)
    replaced = _ignorable_superseded(tasks)
    unrun = _ignorable_unrun(tasks, gates, replaced)
    counted = [task for task in tasks if task.name not in unrun or _is_among(task, failed_before)]
    if not all(State(task.state).is_terminal for task in counted):
        return None
    ignores_tasks = len(counted) < len(tasks)

    worst = _first_failed_or_cancelled(counted)
    if worst is not None:
        reason = ReasonCode.TASK_ENDED.of(task=worst.name, cause=Reason.load(worst.reason)).dump()
        return (State(worst.state), reason) if ignores_tasks else None  # otherwise the run's own state is right

    skipped_failure = _first_skipped_failure(tasks, counted, failed_before, gates)
    if skipped_failure is not None:
        return State.FAILED, f"task {stable_repr(skipped_failure.name)} has not passed in an earlier run"

    # A commit must not pass just because all of its tasks wait for approval, so a task outside the gates must have
    # passed. That is not required if the only ignored tasks are superseded deployments.
    has_passed_outside_gates = any(_has_passed(task) for task in tasks if task.name not in gates.behind)
    ignores_only_superseded = unrun == replaced
    if ignores_tasks and (has_passed_outside_gates or ignores_only_superseded):
        return State.SUCCEEDED, ""
    return None


def failed_after(tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> list[str]:
    """Return the names of the tasks whose failure must be remembered for the next run of the same commit.

    These are the tasks that failed in this run or were cancelled after they started. The tasks in `failed_before`,
    which failed in earlier runs, are included too unless they have now succeeded.
    """
    return [task.name for task in tasks if _counts_as_failed(task, failed_before)]


class _GatedTasks(NamedTuple):
    """The names of the tasks that a run's gates hold back."""

    behind: set[str]  # the gates, and all tasks that depend on them
    called_off: set[str]  # those of them that are called off (`is_called_off`), and all tasks that depend on these


def _gated_tasks(tasks: Sequence[CheckedTask]) -> _GatedTasks:
    gates = {task.name for task in tasks if _is_gate(task)}
    needs = _needs_of(tasks) if gates else {}
    behind = gates | dependents_of(gates, needs)
    called_off = {task.name for task in tasks if task.name in behind and task.is_called_off}
    return _GatedTasks(behind=behind, called_off=called_off | dependents_of(called_off, needs))


def _ignorable_unrun(tasks: Sequence[CheckedTask], gates: _GatedTasks, replaced: set[str]) -> set[str]:
    """Return the names of the tasks that have not run, and that the commit status may ignore."""
    behind, called_off = gates
    unrun = behind & {task.name for task in tasks if _is_undecided(task)}  # they still wait
    unrun |= called_off & {task.name for task in tasks if task.is_cancelled_unrun}  # they will never run
    unrun |= replaced  # a newer deployment runs instead
    return unrun


def _first_skipped_failure(
    tasks: Sequence[CheckedTask], counted: Sequence[CheckedTask], failed_before: Collection[str], gates: _GatedTasks
) -> CheckedTask | None:
    """Return the first of `counted` that failed in an earlier run of the commit, and that this run has merely skipped.

    That happens in a rollback, which skips the other environments, and behind a gate that was called off. The earlier
    failure must then still fail the commit.
    """
    is_rollback = any(task.is_rollback for task in tasks)
    for task in counted:
        skips_failure = task.state == State.SKIPPED and _is_among(task, failed_before)
        if skips_failure and (is_rollback or task.name in gates.called_off):
            return task
    return None


def _ignorable_superseded(tasks: Sequence[CheckedTask]) -> set[str]:
    """Return the superseded deployments that may be ignored, and the cancelled calls that contain them.

    The result is empty if a task that depends on a superseded deployment was skipped, because that task then never
    checked the commit. Optional tasks do not matter: they would have been skipped after a successful deployment too.
    """
    replaced = {task.name for task in tasks if task.is_replaced and task.is_cancelled_unrun}
    if not replaced:
        return set()
    callers = {task.name: task.caller for task in tasks}
    optional = {task.name for task in tasks if task.is_optional} | _only_after_failure(tasks)
    within_optional_calls = tasks_within(optional, callers)
    skipped = {task.name for task in tasks if task.state == State.SKIPPED} - optional - within_optional_calls
    if skipped & dependents_of(replaced, _needs_of(tasks)):
        return set()
    calls = {call for name in replaced for call in calls_around(name, callers)}
    cancelled = {task.name for task in tasks if task.state == State.CANCELLED}
    return replaced | (calls & cancelled)


def _only_after_failure(tasks: Sequence[CheckedTask]) -> set[str]:
    """Return the skipped tasks that could have run only after a failure, because of the tasks that they need.

    For example, `undo` has `when: failure`, and `verify-undo` needs `undo` to succeed. If both were skipped, the result
    has `verify-undo`. Chains of such needs count too, as long as they stay within one call.
    """
    skipped = {task.name: task for task in tasks if task.state == State.SKIPPED}
    needs = {}
    for name, task in skipped.items():
        if task.when == When.SUCCESS:
            skipped_needs = [need for need in json.loads(task.needs) if need in skipped]
            needs[name] = [need for need in skipped_needs if skipped[need].caller == task.caller]
    on_failure = [name for name, task in skipped.items() if task.when == When.FAILURE]
    return dependents_of(on_failure, needs)


def _first_failed_or_cancelled(tasks: Sequence[CheckedTask]) -> CheckedTask | None:
    """Return the first task that failed, or else the first that was cancelled."""
    failed = [task for task in tasks if task.has_failed]
    cancelled = [task for task in tasks if task.state == State.CANCELLED]
    return next(iter(failed + cancelled), None)


def _counts_as_failed(task: CheckedTask, failed_before: Collection[str]) -> bool:
    if task.has_failed or (task.state == State.CANCELLED and task.has_run):
        return True
    return task.state != State.SUCCEEDED and _is_among(task, failed_before)


def _is_gate(task: CheckedTask) -> bool:
    """Return whether a deployment that needs approval has requested it, or was superseded.

    Before that, the environment's rule may still forbid the deployment, so it must not be ignored.
    """
    return task.is_gated and bool(task.approval or task.is_superseded)


def _is_undecided(task: CheckedTask) -> bool:
    """Return whether a task is unfinished and may still succeed."""
    return not (State(task.state).is_terminal or task.has_bad_leg)


def _has_passed(task: CheckedTask) -> bool:
    return task.state == State.SUCCEEDED or task.has_passed_before


def _needs_of(tasks: Sequence[CheckedTask]) -> dict[str, list[str]]:
    return {task.name: json.loads(task.needs) for task in tasks}


def _is_among(task: CheckedTask, names: Collection[str]) -> bool:
    return task.name in names or ANY_TASK in names

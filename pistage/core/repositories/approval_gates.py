"""Decides what a run proves of its commit while a deployment is behind an approval.

A gate is a deployment for which a person was asked. A gate and the tasks that need it leave the check only by not
having run: if one of them fails, or is cancelled after its start, so is the check.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from pistage.core.approvals import ApprovalState
from pistage.core.model import State
from pistage.core.plans.dependents import dependents_of

#: In `run.failed_before`: any task may have failed, as in a run that was removed.
ANY_TASK: Final = "*"
_FAILED: Final = (State.FAILED, State.LOST)


class CheckedTask(NamedTuple):
    """What a task adds to the check of its commit."""

    name: str
    state: str
    reason: str
    needs: str  # JSON
    may_fail: bool
    has_passed_before: bool  # `paths` skips it
    has_run: bool
    environment: str | None
    has_begun: bool  # it has had its environment's lock
    is_rollback: bool
    approval: str | None  # its state, once a person was asked
    is_gated: bool  # it is a deployment with `approve`
    is_superseded: bool = False
    has_bad_leg: bool = False  # a matrix that can no longer succeed

    @property
    def has_failed(self) -> bool:
        return self.state in _FAILED and not self.may_fail

    @property
    def is_cancelled_unrun(self) -> bool:
        return self.state == State.CANCELLED and not self.has_run

    @property
    def is_called_off(self) -> bool:
        """Whether it was rejected, has expired, or is a deployment that was cancelled or superseded before it ran."""
        is_declined = self.approval in {ApprovalState.REJECTED, ApprovalState.EXPIRED}
        return self.is_cancelled_unrun and (is_declined or self.environment is not None)


def check_without_gates(tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> tuple[State, str] | None:
    """State and reason of a run without the tasks that leave its check. None if the run's own state is its check's.

    No task leaves that has `failed_before` for this commit: to wait for an approval again does not undo a failure.
    """
    behind, called_off = _behind_gates(tasks)
    unrun = behind & {task.name for task in tasks if not (State(task.state).is_terminal or task.has_bad_leg)}
    unrun |= {task.name for task in tasks if task.name in called_off and task.is_cancelled_unrun}
    counted = [task for task in tasks if task.name not in unrun or _is_among(task, failed_before)]
    if not all(State(task.state).is_terminal for task in counted):
        return None
    bad = [task for task in counted if task.has_failed] or [task for task in counted if task.state == State.CANCELLED]
    if bad:
        return (State(bad[0].state), f"task {bad[0].name!r}: {bad[0].reason}") if len(counted) < len(tasks) else None
    is_rollback = any(task.is_rollback for task in tasks)  # which skips other environments
    for task in counted:
        if task.state == State.SKIPPED and _is_among(task, failed_before) and (is_rollback or task.name in called_off):
            return State.FAILED, f"task {task.name!r} has not passed in an earlier run"
    has_proof = any(
        task.state == State.SUCCEEDED or task.has_passed_before for task in tasks if task.name not in behind
    )
    return (State.SUCCEEDED, "") if has_proof and len(counted) < len(tasks) else None


def failed_after(tasks: Sequence[CheckedTask], failed_before: Collection[str]) -> list[str]:
    """`failed_before` of the run that follows one with these tasks."""
    return [
        task.name
        for task in tasks
        if task.has_failed
        or (task.state == State.CANCELLED and task.has_run)
        or (task.state != State.SUCCEEDED and _is_among(task, failed_before))
    ]


def _behind_gates(tasks: Sequence[CheckedTask]) -> tuple[set[str], set[str]]:
    """The gates with the tasks that need them, and those of these that are called off or need one that is.

    Until it asks or is superseded a deployment is no gate, since its environment's rule may still refuse it.
    """
    gates = {task.name for task in tasks if task.is_gated and (task.approval or task.is_superseded)}
    needs = {task.name: json.loads(task.needs) for task in tasks} if gates else {}
    behind = gates | dependents_of(gates, needs)
    called_off = {task.name for task in tasks if task.name in behind and task.is_called_off}
    return behind, called_off | dependents_of(called_off, needs)


def _is_among(task: CheckedTask, names: Collection[str]) -> bool:
    return task.name in names or ANY_TASK in names

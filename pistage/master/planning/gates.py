"""Fails a deployment if `when` has skipped an approval or a deployment before it."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.plans.called_tasks import TEMPLATE_LABEL
from pistage.core.plans.gates import Gate
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import shortened


def refusal_at_gates(task: Task, skipped: Sequence[str]) -> str:
    """Return why a deployment must fail, or "". `skipped` has the tasks that a condition skipped during the run."""
    for gate in task.gates:
        names = [gate.task] if gate.is_skipped else [name for name in skipped if _is_named_by(gate, name)]
        if names:
            name = shortened(names[0], 100)
            return (
                f"'when' skipped the approval or deployment in '{name}', which comes before this deployment: give this"
                " task the same condition, or decide in its 'when' with .needs.TASK.state"
            )
    return ""


def _is_named_by(gate: Gate, name: str) -> bool:
    """Return whether `name` is the gate's task, or its copy in an item that a call has made during the run."""
    call, label, member = gate.task.partition(f":{TEMPLATE_LABEL}")
    return name.startswith(f"{call}:") and name.endswith(member) if label else name == gate.task

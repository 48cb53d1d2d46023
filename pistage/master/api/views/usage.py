"""What the steps of an attempt have used, beside what they reserve, in JSON."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from sqlite3 import Row

from pistage.api_types.runs import ShownUsage
from pistage.core.model import State
from pistage.core.plans.plan import Resources, Task
from pistage.core.usage import StepLoad, StepUsage, usage_hint


def usage_by_step(spec: Task, steps: Mapping[str, Row], attempt_state: str) -> dict[str, ShownUsage]:
    """The usage of each step that was measured, by its id."""
    measured = {
        step_id: StepUsage(cpu_ms=row["cpu_ms"], memory_bytes=row["memory_bytes"])
        for step_id, row in steps.items()
        if row["cpu_ms"] is not None and row["started_at"] is not None
    }
    if not measured:
        return {}
    of_context = {context.id: context.resources for context in spec.contexts}
    reserved = {step.id: of_context[step.context] for step in spec.steps() if step.id in measured}
    loads = {step_id: StepLoad.of(measured[step_id], _ran_ms(steps[step_id])) for step_id in reserved}
    most: dict[Resources, StepLoad] = defaultdict(StepLoad)
    for step_id, resources in reserved.items():
        most[resources] = most[resources].or_more(loads[step_id])
    is_whole = attempt_state == State.SUCCEEDED  # else a step that needs more may not have run
    return {
        step_id: {
            "cpu_s": measured[step_id].cpu_ms / 1000,
            "memory_bytes": measured[step_id].memory_bytes,
            "cpus_reserved": resources.cpus_milli and resources.cpus_milli / 1000,
            "memory_reserved_bytes": resources.memory_bytes,
            "hint": usage_hint(loads[step_id], resources, most[resources] if is_whole else None),
        }
        for step_id, resources in reserved.items()
    }


def _ran_ms(step: Row) -> int:
    """For how long a step that has ended ran: while it is held it uses no processor."""
    return int(step["finished_at"] - step["started_at"] - (step["held_ms"] or 0))

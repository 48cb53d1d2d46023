"""Finds the gates of each deployment: the approvals and deployments before it that `when` skips or may skip.

A skipped task does not block its dependents, so the leader fails a deployment whose gate was skipped.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.plans.calls import calls_around
from pistage.core.plans.dependents import all_needs_of
from pistage.core.plans.gates import Gate
from pistage.core.plans.plan import Step, Task
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import replace

#: "steps" is a deployment whose steps are all skipped, and "late steps" one for which the run decides that.
GateKind = Literal["approval", "deployment", "steps", "late steps"]
#: The approvals and deployments that a false condition has removed during planning, by the name of their task.
SkippedGates = set[tuple[str, GateKind]]


def with_gates(
    tasks: Sequence[Task], skipped: SkippedGates, report: DocumentReport, at: SourcePosition
) -> tuple[Task, ...]:
    """Set `gates` in each deployment. A retirement deploys nothing, so only approvals are its gates."""
    if not any(task.deploys and task.skip_reason is None for task in tasks):
        return tuple(tasks)
    by_name = {task.name: task for task in tasks}
    callers = {task.name: task.called_by for task in tasks}
    needs = {task.name: task.needs for task in tasks}
    candidates = [(task.name, *found) for task in tasks for found in _gates_in(task, skipped, by_name, callers)]

    def gates_of(deployment: Task) -> Iterator[Gate]:
        upstream = all_needs_of(deployment.needs, needs)
        own = [deployment.name, *calls_around(deployment.name, callers)]
        read = {name for one in own for name in _states_read_by(by_name[one])}
        for source, kind, gate in candidates:
            is_decided = not read.isdisjoint([source, *calls_around(source, callers)])
            applies = kind == "approval" or not deployment.is_retirement
            if not applies or source not in upstream or gate.task in own or is_decided:
                continue
            if kind == "late steps":
                _refuse_late_steps(source, deployment, report, at)
            else:
                yield gate

    def completed(task: Task) -> Task:
        if not candidates or task.deploys is None or task.skip_reason is not None:
            return task
        gates = list(dict.fromkeys(gates_of(task)))
        certain = [gate for gate in gates if gate.is_skipped]
        return replace(task, gates=tuple(certain[:1] or gates))

    return tuple(map(completed, tasks))


def skips_of_steps(steps: Sequence[Step], late: Sequence[LateValue]) -> list[GateKind]:
    """Return how conditions can skip all `steps` of a deployment. `late` has the runtime expressions of its task."""
    conditional = {one.at for one in late if one.kind is LateKind.WHEN}
    planned = {step.id for step in steps if step.skip_reason is None}
    if not steps or not planned <= conditional:
        return []
    return ["late steps" if planned else "steps"]


def _refuse_late_steps(gate: str, deployment: Task, report: DocumentReport, at: SourcePosition) -> None:
    """Report a gate whose task succeeds even if it deploys nothing, so that the leader could not tell."""
    names = shortened(gate, 40), shortened(deployment.name, 40)
    message = "conditions may skip every step of the deployment in '{}', and '{}' would still deploy".format(*names)
    report.slip(at, "bad-deployment", message, "give the deployment a task of its own, with the 'when'", effect="")


def _gates_in(
    task: Task, skipped: SkippedGates, by_name: Mapping[str, Task], callers: Mapping[str, str | None]
) -> Iterator[tuple[GateKind, Gate]]:
    """Yield the gates that `task` is for the deployments after it."""
    present: dict[GateKind, bool] = {
        "approval": task.approval is not None,
        "deployment": task.deploys is not None and not task.is_retirement,
    }
    for kind, is_present in present.items():
        if is_present and task.skip_reason is None:  # a skipped action does not count if another takes its place
            for name in (task.name, *calls_around(task.name, callers)):
                if _conditions_of(by_name[name]):
                    yield kind, Gate(task=name)
        elif (task.name, kind) in skipped:
            yield kind, Gate(task=task.name, is_skipped=True)
    of_steps: tuple[GateKind, ...] = ("steps", "late steps")
    yield from ((kind, Gate(task=task.name, is_skipped=True)) for kind in of_steps if (task.name, kind) in skipped)


def _conditions_of(task: Task) -> list[LateValue]:
    """Return the conditions of the whole task that are evaluated during the run."""
    return [one for job in (task, *task.variants) for one in job.late if one.kind is LateKind.WHEN and not one.at]


def _states_read_by(task: Task) -> set[str]:
    """Return the tasks whose state the task's `when` reads, as in `.needs.NAME.state`."""
    paths = (path for condition in _conditions_of(task) for path in paths_read_by(condition.text))
    return {path[1] for path in paths if path[0] == NEEDS and path[2:3] == ("state",)}

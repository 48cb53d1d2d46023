"""Validation of `agent`, above all for co-located tasks, which share volumes or networks and an agent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.runtime_expressions import MATRIX, paths_read_by
from pistage.core.demand import constraint_text, contradiction_in
from pistage.core.plans.plan import Constraint, Task
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.values.nodes import SourcePosition, shortened


def check_agent_expressions(
    tasks: Sequence[Task], gangs: Mapping[str, str], report: DocumentReport, at: SourcePosition
) -> None:
    """Report an error if tasks that must share an agent select it with different `agent` templates.

    Tasks that share volumes or networks all run on the first task's agent, so the other templates would be ignored.
    Such a group is a "gang", and `gangs` maps each task's name to its gang.
    """
    chosen: dict[str, list[LateValue]] = {}  # for each gang, the `agent` templates of its first task
    for task in tasks:
        if (gang := gangs.get(task.name)) is None or task.skip_reason is not None:
            continue
        own = [one for one in task.late if one.kind is LateKind.AGENT]
        name = shortened(task.name, 40)
        of_first_task = chosen.setdefault(gang, own)
        if own != of_first_task:
            message = f"'{name}' shares volumes or networks with tasks that select their agent differently"
            hint = "they all run on the first task's agent: give each the same 'agent'"
            report.error(at, "late-value", message, hint)
        elif any(path[0] == MATRIX for one in own for path in paths_read_by(one.text)):
            message = f"the matrix jobs of '{name}' share volumes or networks, and choose different agents"
            hint = "they all run on the first matrix job's agent: remove '.matrix' from 'agent'"
            report.error(at, "late-value", message, hint)


def check_agent_labels(tasks: Sequence[Task], report: DocumentReport, at: SourcePosition, *, is_certain: bool) -> None:
    """Report an error if no agent could have all the labels that a task, or a group of co-located tasks, asks for.

    Without `is_certain`, only warn: a condition that lint cannot evaluate may skip one of the tasks.
    """
    note = report.error if is_certain else report.warn
    # For each group that runs on one agent: its constraints, each with the name of a task that asks for it.
    groups: dict[object, dict[Constraint, str]] = {}
    for position, task in enumerate(tasks):
        if task.skip_reason is not None:
            continue
        for index, job in enumerate(task.variants or [task]):
            group_key = task.gang or (position, index)  # without a gang, each job is a group of its own
            groups.setdefault(group_key, {}).update(dict.fromkeys(job.constraints, task.name))
    for askers in groups.values():
        if found := contradiction_in(askers):
            asked = " and ".join(f"{constraint_text(one)} (task '{shortened(askers[one], 40)}')" for one in found)
            hint = "all steps of a task run on one agent: change 'agent', or split the task"
            if len({askers[one] for one in found}) > 1:
                hint = "tasks that share volumes or networks run on one agent: change 'agent', or pass artifacts"
            note(at, "agent-conflict", f"no agent can match {shortened(asked, 300)}", hint)

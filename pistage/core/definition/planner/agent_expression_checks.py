"""Validation of runtime expressions in `agent` for co-located tasks, which share volumes or networks and an agent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.runtime_expressions import MATRIX, paths_read_by
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.values.nodes import SourcePosition, shortened


def check_agent_expressions(
    tasks: Sequence[Task], gangs: Mapping[str, str], report: DocumentReport, at: SourcePosition
) -> None:
    """Report an error if tasks that must share an agent select it with different `agent` templates.

    Tasks that share volumes or networks all run on the first task's agent, so the other templates would be ignored.
    """
    chosen: dict[str, list[LateValue]] = {}
    for task in tasks:
        if (gang := gangs.get(task.name)) is None or task.skip_reason is not None:
            continue
        own = [one for one in task.late if one.kind is LateKind.AGENT]
        name = shortened(task.name, 40)
        if own != chosen.setdefault(gang, own):
            message = f"'{name}' shares volumes or networks with tasks that select their agent differently"
            hint = "they all run on the first task's agent: give each the same 'agent'"
            report.error(at, "late-value", message, hint)
        elif any(path[0] == MATRIX for one in own for path in paths_read_by(one.text)):
            message = f"the matrix jobs of '{name}' share volumes or networks, and choose different agents"
            hint = "they all run on the first matrix job's agent: remove '.matrix' from 'agent'"
            report.error(at, "late-value", message, hint)

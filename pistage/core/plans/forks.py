"""The plan of a fork's run that waits for an approval of its commit."""

from __future__ import annotations

from itertools import count

from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Plan, SequenceBlock, Task
from pistage.value import replace


def awaiting_approval(plan: Plan, message: str) -> Plan:
    """The plan with a first task that stands for the approval, and that all others need. A refused one has no tasks."""
    if plan.refusal:
        return plan
    taken = {task.name for task in plan.tasks}
    names = (f"approval-{number}" if number > 1 else "approval" for number in count(1))
    name = next(name for name in names if name not in taken)
    approval = Approval(message=message, is_of_fork=True)
    first = Task(name=name, body=SequenceBlock(children=()), contexts=(), approval=approval)
    return replace(plan, tasks=(first, *(replace(task, needs=(*task.needs, name)) for task in plan.tasks)))

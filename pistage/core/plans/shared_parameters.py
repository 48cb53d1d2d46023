"""Stores parameters that all steps of a task share once in the plan, and copies them to the steps for agents."""

from __future__ import annotations

from collections.abc import Iterable

from pistage.core import limits
from pistage.core.plans.changes import redacted
from pistage.core.plans.plan import Block, Node, Parameter, Plan, Step, Task
from pistage.value import Mutable, field, replace

_FIELD_BYTES = 40  # of a parameter in JSON, before its own texts
_SENT_BYTES = 24  # the same in a message to an agent, which does not have the origin


def size_of(parameters: Iterable[Parameter]) -> int:
    """The size of parameters in JSON."""
    return sum(len(each.name) + len(each.value) + len(each.origin) + _FIELD_BYTES for each in parameters)


class SharedParameters(Mutable, kw_only=False):
    """The shared parameters of a task under construction: the first large set of parameters that a step has."""

    parameters: tuple[Parameter, ...] = ()
    size: int = 0
    spread_bytes: int = 0  # their size in the message to the agent, where each step has them
    _sent: int = 0
    _known: dict[str, Parameter] = field(default_factory=dict)

    def kept(self, step: Step, around: tuple[Parameter, ...]) -> Step:
        """The step without the shared parameters, if those `around` it are the shared ones; else the step as it is."""
        if not self._known and (size := size_of(around)) > limits.PARAMETERS_APART_BYTES_MAX:
            self.parameters, self.size, self._known = around, size, {each.name: each for each in around}
            self._sent = sum(len(f"{each.name}{each.value}".encode()) + _SENT_BYTES for each in around)
        if not self._known or around is not self.parameters:
            return step
        own = () if step.parameters is around else tuple(p for p in step.parameters if self._known.get(p.name) != p)
        self.spread_bytes += self._sent
        return replace(step, parameters=own, shares_parameters=True)


def with_shared_parameters(task: Task, *, has_origins: bool = False) -> Task:
    """The task with the shared parameters copied to its steps, as agents expect it."""
    if not task.parameters:
        return task
    shared = {p.name: p if has_origins else replace(p, origin="") for p in task.parameters}
    return replace(task, parameters=(), body=_spread(task.body, shared, tuple(shared.values())))


def plan_for_display(plan: Plan) -> Plan:
    """The plan for people: credentials redacted, and every step with all its parameters."""
    return redacted(replace(plan, tasks=tuple(with_shared_parameters(task, has_origins=True) for task in plan.tasks)))


def _spread(block: Block, shared: dict[str, Parameter], all_shared: tuple[Parameter, ...]) -> Block:
    children: list[Node] = []
    for child in block.children:
        match child:
            case Block():
                children.append(_spread(child, shared, all_shared))
            case Step(shares_parameters=True, parameters=own):
                merged = shared | {p.name: p for p in own}
                given = tuple(merged[name] for name in sorted(merged)) if own else all_shared
                children.append(replace(child, parameters=given, shares_parameters=False))
            case _:
                children.append(child)
    return replace(block, children=tuple(children))

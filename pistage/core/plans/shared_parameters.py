"""Reduces the size of plans by storing the parameters that a task's steps have in common only once.

The parameters are copied back into each step before the task is sent to an agent.
"""

from __future__ import annotations

from collections.abc import Iterable

from pistage.core import limits
from pistage.core.plans.plan import Block, Node, Parameter, Plan, Step, Task
from pistage.core.plans.transforms import redacted, with_steps
from pistage.core.plans.variants import with_each_task
from pistage.core.wording import displayed
from pistage.value import Mutable, field, replace

_FIELD_BYTES = 40  # JSON overhead of one parameter, excluding its strings
_SENT_BYTES = 24  # overhead of one parameter in a message to an agent, which omits the origin


def size_of(parameters: Iterable[Parameter]) -> int:
    """Return the approximate size of `parameters` in JSON."""
    return sum(len(each.name) + len(each.value) + len(each.origin) + _FIELD_BYTES for each in parameters)


class SharedParameters(Mutable, kw_only=False):
    """Reduces a plan's size by storing the parameters that a task's steps inherit once, not in every step.

    A task has only one such shared set of parameters: the first inherited set that exceeds a size threshold.

    The planner passes each step of a task to `kept`, which returns the form of the step that the plan keeps. It then
    checks `size` and `spread_bytes` against its size limits.
    """

    parameters: tuple[Parameter, ...] = ()
    size: int = 0  # size of `parameters` in the plan
    spread_bytes: int = 0  # total size in the message to the agent, where each step has a copy
    _sent: int = 0  # size of one copy of `parameters` in that message
    _known: dict[str, Parameter] = field(default_factory=dict)  # `parameters` by name; empty until a set is shared

    def kept(self, step: Step, around: tuple[Parameter, ...]) -> Step:
        """Return the step without the parameters that are stored once for its whole task, to shrink the plan.

        `around` holds the parameters that the step inherits. The step is returned unchanged unless `around` is the set
        of parameters that the task stores. That must be the very same tuple, because the contents are not compared.
        """
        if not self._has_shared_set():
            self._share_if_large(around)
        inherits_shared_set = self._has_shared_set() and around is self.parameters
        if not inherits_shared_set:
            return step
        own = self._own_parameters(step)
        self.spread_bytes += self._sent
        return replace(step, parameters=own, shares_parameters=True)

    def _has_shared_set(self) -> bool:
        return bool(self._known)

    def _own_parameters(self, step: Step) -> tuple[Parameter, ...]:
        """Return the parameters that a step adds to the shared set, or for which it has another value."""
        if step.parameters is self.parameters:  # the very same tuple, so no comparison is needed
            return ()
        return tuple(each for each in step.parameters if self._known.get(each.name) != each)

    def _share_if_large(self, parameters: tuple[Parameter, ...]) -> None:
        size = size_of(parameters)
        if size > limits.PARAMETERS_APART_BYTES_MAX:
            self.parameters = parameters
            self.size = size
            self._known = {each.name: each for each in parameters}
            self._sent = sum(len(f"{each.name}{each.value}".encode()) + _SENT_BYTES for each in parameters)


def with_shared_parameters(task: Task, *, has_origins: bool = False) -> Task:
    """Return the task with its shared parameters copied into its steps.

    A plan may store these parameters only once per task to save space, but agents expect them in every step.
    A parameter's `origin` says where its value came from, such as "given to the run". The copies keep it only with
    `has_origins`.
    """
    if not task.parameters:
        return task
    shared = {p.name: p if has_origins else replace(p, origin="") for p in task.parameters}
    return replace(task, parameters=(), body=_spread(task.body, shared, tuple(shared.values())))


def plan_for_display(plan: Plan) -> Plan:
    """Return the plan as it is shown to users: credentials redacted, and every step with all its parameters.

    Skip reasons have their display wording, so the result must not be stored or run.
    """
    return redacted(with_each_task(plan, lambda task: _displayed_task(with_shared_parameters(task, has_origins=True))))


def _displayed_task(task: Task) -> Task:
    def step(one: Step) -> Step:
        return replace(one, skip_reason=displayed(one.skip_reason))

    return replace(task, skip_reason=displayed(task.skip_reason), body=with_steps(task.body, step))


def _spread(block: Block, shared: dict[str, Parameter], all_shared: tuple[Parameter, ...]) -> Block:
    """Add the shared parameters to each step of `block` that uses them. A step's own value for a name wins.

    `shared` has the parameters by name. `all_shared` has them as one tuple, for the steps without their own parameters.
    """
    children: list[Node] = []
    for child in block.children:
        match child:
            case Block():
                children.append(_spread(child, shared, all_shared))
            case Step(shares_parameters=True, parameters=own):
                merged = shared | {p.name: p for p in own}
                parameters = tuple(merged[name] for name in sorted(merged)) if own else all_shared
                children.append(replace(child, parameters=parameters, shares_parameters=False))
            case _:
                children.append(child)
    return replace(block, children=tuple(children))

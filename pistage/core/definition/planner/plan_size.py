"""Size check for a plan before its actions are expanded.

An action that calls another twice doubles the steps at each level, so sixteen small files could produce 65,536 steps.
This check counts each action once and adds up the totals without expanding anything.
"""

from __future__ import annotations

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport, StopError
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import Definition, StepSource
from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen, Mutable, field

NODES_MAX = 500_000  # values that expansion may visit in all files, counted once per call


class ExpansionSize(Frozen, kw_only=False):
    """How large a pipeline file or action becomes once the actions that it calls are inlined.

    `steps` counts the resulting steps, and `nodes` the YAML values to process.
    """

    steps: int
    nodes: int


class PlanSizeCounter(Mutable, kw_only=False):
    """Counts the steps that a pipeline file expands to, caching the count of each action.

    A step with `dep` inlines an action's steps, and a task with `call` adds all tasks of another pipeline. A `chain`
    lists the actions that are being expanded, from the outermost one, so that recursion can be detected.
    """

    library: Library
    _counts: dict[str, ExpansionSize] = field(default_factory=dict)
    _total: ExpansionSize = ExpansionSize(steps=0, nodes=0)
    _called_tasks: int = 0

    def add_call(
        self, callee: Definition | None, chain: tuple[str, ...], report: DocumentReport, at: SourcePosition
    ) -> None:
        """Add one `call`, or one item of a call, to the totals. Raise StopError if the plan becomes too large."""
        self._called_tasks += 1
        if callee is not None:
            # A "group" is a task. Those with a `call` of their own are counted by a later `add_call`.
            self._called_tasks += sum(group.call is None for group in callee.groups)
            self._total = ExpansionSize(self._total.steps, self._total.nodes + callee.node_count)
        if self._called_tasks > limits.PLAN_TASKS_MAX or self._total.nodes > NODES_MAX:
            message = f"the calls expand to more than {limits.PLAN_TASKS_MAX} tasks or {NODES_MAX} values"
            report.error(at, "plan-too-large", message, "split the work into several runs")
            raise StopError
        if callee is not None:
            self.check(callee, chain)

    def check(self, definition: Definition, chain: tuple[str, ...] = ()) -> None:
        """Report an error and raise StopError if the plan would be too large with the steps of `definition`."""
        for step in (step for group in definition.groups for step in group.steps):
            added = self._step(step, definition, chain)
            total = self._total = ExpansionSize(self._total.steps + added.steps, self._total.nodes + added.nodes)
            if total.steps > limits.PLAN_STEPS_MAX:
                message = f"with this step the plan has more than {limits.PLAN_STEPS_MAX} steps"
            elif total.nodes > NODES_MAX:
                message = f"with this step the called actions expand to more than {NODES_MAX} values"
            else:
                continue
            definition.report.error(step.node, "plan-too-large", message, "split the work into several runs")
            raise StopError

    def _step(self, caller: StepSource, definition: Definition, chain: tuple[str, ...]) -> ExpansionSize:
        """Return the size that one step expands to. A count that exceeds its limit is capped just above that limit."""
        if (dep := caller.dep) is None:
            return ExpansionSize(steps=1, nodes=0)
        if dep.text in self._counts and dep.text not in chain:
            return self._counts[dep.text]
        used = self.library.definition_of(dep, definition.report, chain, caller.remote)
        if used is None:  # the action could not be loaded, so only the calling step counts
            return ExpansionSize(steps=1, nodes=1)
        inner = [self._step(step, used, (*chain, dep.text)) for group in used.groups for step in group.steps]
        count = ExpansionSize(
            steps=min(sum(each.steps for each in inner), limits.PLAN_STEPS_MAX + 1),
            nodes=min(sum(each.nodes for each in inner) + used.node_count, NODES_MAX + 1),
        )
        self._counts[dep.text] = count
        return count

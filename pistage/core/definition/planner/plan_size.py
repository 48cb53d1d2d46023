"""Size check for a plan before its actions are expanded.

An action that calls another twice doubles the steps at each level, so sixteen small files could produce 65,536 steps.
This check counts each action once and adds up the totals without expanding anything.
"""

from __future__ import annotations

from pistage.core import limits
from pistage.core.definition.document.findings import StopError
from pistage.core.definition.source.library import Library
from pistage.core.definition.source.parsing import Definition
from pistage.core.values.nodes import ScalarNode
from pistage.value import Frozen, Mutable, field

NODES_MAX = 500_000  # keys and values that expansion may visit in all files, counted once per call


class ExpansionSize(Frozen, kw_only=False):
    """How large a pipeline file or action becomes once the actions that it calls are inlined.

    `steps` counts the resulting steps, and `nodes` the YAML keys and values to process.
    """

    steps: int
    nodes: int


class PlanSizeCounter(Mutable, kw_only=False):
    """Counts the steps that a pipeline file expands to, caching the count of each action."""

    library: Library
    _counts: dict[str, ExpansionSize] = field(default_factory=dict)

    def check(self, definition: Definition) -> None:
        """Report an error and raise StopError if a plan of `definition` would be too large."""
        total = ExpansionSize(0, 0)
        for step in (step for group in definition.groups for step in group.steps):
            added = self._step(step.dep, definition, ())
            total = ExpansionSize(total.steps + added.steps, total.nodes + added.nodes)
            if total.steps > limits.PLAN_STEPS_MAX:
                message = f"with this step the plan has more than {limits.PLAN_STEPS_MAX} steps"
            elif total.nodes > NODES_MAX:
                message = f"with this step the called actions expand to more than {NODES_MAX} keys and values"
            else:
                continue
            definition.report.error(step.node, "plan-too-large", message, "split the work into several runs")
            raise StopError

    def _step(self, dep: ScalarNode | None, definition: Definition, chain: tuple[str, ...]) -> ExpansionSize:
        if dep is None:
            return ExpansionSize(1, 0)
        if dep.text in self._counts and dep.text not in chain:
            return self._counts[dep.text]
        used = self.library.definition_of(dep, definition.report, chain)
        if used is None:
            return ExpansionSize(1, 1)
        inner = [self._step(step.dep, used, (*chain, dep.text)) for group in used.groups for step in group.steps]
        count = ExpansionSize(
            min(sum(each.steps for each in inner), limits.PLAN_STEPS_MAX + 1),
            min(sum(each.nodes for each in inner) + used.node_count, NODES_MAX + 1),
        )
        self._counts[dep.text] = count
        return count

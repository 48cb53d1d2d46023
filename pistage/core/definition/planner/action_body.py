"""Conversion of an action's tasks into a single plan node, which is inlined into the task that calls the action."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.definition.planner.graph import layers_of, needs_of
from pistage.core.definition.source.parsing import Definition
from pistage.core.plans.plan import Block, Node, ParallelBlock, SequenceBlock, When
from pistage.core.values.nodes import ScalarNode
from pistage.value import replace


def body_of(definition: Definition, groups: Mapping[str, Block]) -> Node:
    """Combine the expanded tasks of an action into the one plan node that replaces the call of that action.

    The node is a single step, a sequence of steps or, if the action has several tasks, a parallel block.
    """
    if len(groups) > 1:
        return _parallel(definition, groups)
    (block,) = groups.values()
    if len(block.children) == 1:
        only = block.children[0]
        return replace(only, when=block.when if block.when is not When.SUCCESS else only.when)
    return block


def _parallel(definition: Definition, groups: Mapping[str, Block]) -> Block:
    """Arrange the tasks of a called action as one block of steps in the caller's task.

    The tasks run in parallel. If some depend on others, they are grouped into layers, and the layers run one after
    another.
    """
    needs = needs_of(definition.groups, definition.report, definition.invalid_tasks)
    layers = layers_of(needs)
    for group in definition.groups:
        if len(layers) > 1 and groups[group.name].when is not When.SUCCESS and isinstance(group.when, ScalarNode):
            definition.report.error(
                group.when,
                "nested-when",
                f"in an action used by 'dep', tasks with 'needs' run on success only, not on {group.when.text}",
                "put 'when' on steps, or use 'call' instead of 'dep'",
            )
    parallels = [
        ParallelBlock(name=definition.name, children=tuple(groups[name] for name in layer)) for layer in layers
    ]
    return parallels[0] if len(parallels) == 1 else SequenceBlock(children=tuple(parallels))

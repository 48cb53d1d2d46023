"""Lets an imported deployment run after a skipped approval or deployment, where its source does.

In Pistage, such a skipped "gate" fails the deployment, unless the deployment's own `when` reads the gate's state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core.values.nodes import SourcePosition, shortened
from pistage.importers.conversion import Conversion, Draft, among, both, literal

_STATUSES: Final = ("always", "failure")
_PASSED: Final = ("succeeded", "skipped")
_ENDED: Final = (*_PASSED, "failed", "lost", "cancelled")


def has_condition(task: Draft) -> bool:
    """Return whether a condition in the task's `when` may skip it."""
    return task.get("when") not in (None, *_STATUSES)


def pass_skipped_gates(
    name: str, gates: Iterable[str], tasks: Mapping[str, Draft], conversion: Conversion, at: SourcePosition
) -> None:
    """Make the `when` of the deployment `name` accept a skip of each task in `gates`, which it then also `needs`."""
    deployment = tasks[name]
    when = deployment.get("when")
    conversion.spend(len(tasks))
    undecided = [gate for gate in gates if _is_undecided(gate, tasks[gate], deployment)]
    if when is False or not undecided:
        return
    environment = deployment.get("deploys")
    if environment and any(task.get("deploys") == environment for task in tasks.values() if task is not deployment):
        # A condition that reads a state skips its task only during the run, so both tasks would be in every plan.
        message = f"'{shortened(name)}' fails if '{shortened(undecided[0])}' is skipped"
        conversion.change(at, f"{message}: to allow that, let one task deploy there, and test the state in its 'when'")
        return
    parts = when if isinstance(when, list) else [when or "true"]
    statuses = [part for part in parts if part in _STATUSES]
    conditions = [part for part in parts if part not in _STATUSES]
    for gate in undecided:
        conditions.append(among(_state_of(gate), _ENDED if statuses or tasks[gate].get("may_fail") else _PASSED))
    deployment["when"] = [*statuses, both(conditions)] if statuses else both(conditions)
    deployment["needs"] = list(dict.fromkeys([*deployment.get("needs", ()), *undecided]))


def _is_undecided(name: str, gate: Draft, deployment: Draft) -> bool:
    """Return whether `deployment` may run after the gate `name` was skipped, and does not test for that yet."""
    when = deployment.get("when")
    are_skipped_together = has_condition(gate) and gate["when"] == when
    condition = when[-1] if isinstance(when, list) else when
    return not are_skipped_together and _state_of(name) not in str(condition)


def _state_of(name: str) -> str:
    return f".needs.{name}.state" if name.isidentifier() else f".needs[{literal(name)}].state"

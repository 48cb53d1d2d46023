"""Resolves task dependencies: decides which pending tasks to queue or skip, and derives the run's state.

These are pure functions; `states` and `submissions` store the results.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence, Set

from pistage.core.model import State
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.plan import When
from pistage.core.reasons import Reason, ReasonCode
from pistage.value import Frozen


class PendingTask(Frozen, kw_only=False):
    """A pending task and the tasks that it depends on."""

    position: int
    name: str
    needs: Sequence[str]
    run_when: When


class Transition(Frozen, kw_only=False):
    """A pending task's change to the state `to`, with a reason if the task is skipped."""

    position: int
    name: str
    to: State
    reason: Reason | str = ""


def transitions_of(
    waiting: Sequence[PendingTask],
    states: dict[str, State],
    excused: Collection[str],
    needs: Mapping[str, Sequence[str]] | None,
) -> Iterator[Transition]:
    """Decide from their dependencies which pending tasks to queue or skip, and yield these state changes in order.

    - `states` maps every task's name to its state, and is updated with each change.
    - `excused` holds the tasks that the plan itself skips, which do not block their dependents.
    - `needs` maps each task to its dependencies.

    Pass None for `needs` to get the behavior of the oldest masters (command version 1), which differs in two ways.
    Every result except success counts as a failure. And if C needs B, B needs A, and B is cancelled before starting,
    then C does not wait for A.
    """
    failed = None if needs is None else _failed_or_skipped_by_failure(states, needs)
    has_skipped_any = True
    while has_skipped_any:  # skipping a task may unblock others; terminates because states only move forward
        has_skipped_any = False
        held = frozenset() if needs is None else _cancelled_but_blocking(states, needs)
        for task in waiting:
            if states[task.name] is not State.PENDING:
                continue
            transition = _transition_of(task, states, excused, failed)
            if transition is None:
                continue
            # A task can be skipped at once, but is queued only if no cancelled dependency still blocks it.
            if not (transition.to is State.SKIPPED or held.isdisjoint(task.needs)):
                continue
            states[task.name] = transition.to
            if transition.to is State.SKIPPED:
                has_skipped_any = True
                if failed is not None:
                    _propagate_failure(task, failed)
            yield transition


def _propagate_failure(skipped: PendingTask, failed: set[str]) -> None:
    """Add a skipped task to `failed` if it depends on a task in `failed`, so that its dependents see the failure."""
    if any(need in failed for need in skipped.needs):
        failed.add(skipped.name)


def _transition_of(
    task: PendingTask, states: dict[str, State], excused: Collection[str], failed: set[str] | None
) -> Transition | None:
    """Decide from its `when` whether to queue or skip a task. Return None while a dependency is unfinished."""
    if not all(states[name].is_terminal for name in task.needs):
        return None
    unmet = [name for name in task.needs if states[name] is not State.SUCCEEDED and name not in excused]
    if task.run_when == When.SUCCESS and unmet:
        reason = ReasonCode.UNMET_NEED.of(task=unmet[0], state=states[unmet[0]])
        return Transition(task.position, task.name, State.SKIPPED, reason)
    if task.run_when == When.FAILURE and not _has_failed_dependency(task, unmet, failed):
        return Transition(task.position, task.name, State.SKIPPED, ReasonCode.NO_FAILURE.of())
    return Transition(task.position, task.name, State.QUEUED, "")


def _has_failed_dependency(task: PendingTask, unmet: Sequence[str], failed: set[str] | None) -> bool:
    """Return whether a task with `when: failure` should run. `unmet` are its dependencies that did not succeed."""
    if not unmet:
        return False
    if failed is None:  # legacy behavior, in which a cancelled or skipped dependency counts as a failure too
        return True
    return not failed.isdisjoint(task.needs)


def _failed_or_skipped_by_failure(states: Mapping[str, State], needs: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the tasks that failed, and the tasks that were skipped because of them."""
    failed = [name for name, state in states.items() if state in {State.FAILED, State.LOST}]
    return {*failed, *dependents_of(failed, needs, lambda name: states[name] is State.SKIPPED)}


def _cancelled_but_blocking(states: Mapping[str, State], needs: Mapping[str, Sequence[str]]) -> Set[str]:
    """Return the cancelled tasks that still block their dependents, because an upstream task is unfinished.

    For example, if C needs B, B needs A, and B is cancelled while A runs, then C must still wait for A.
    """
    if State.CANCELLED not in states.values():
        return frozenset()
    unfinished = [name for name, state in states.items() if not state.is_terminal]
    return dependents_of(unfinished, needs, lambda name: states[name] is State.CANCELLED)


def run_state(old: State, states: Collection[State]) -> State:
    """Return a run's new state, given its `old` state and the `states` of its tasks."""
    if all(state.is_terminal for state in states):
        worst_first = (State.FAILED, State.LOST, State.CANCELLED)
        return next((worst for worst in worst_first if worst in states), State.SUCCEEDED)
    # A run that has started stays running while its tasks wait for a retry.
    return State.RUNNING if old is State.RUNNING or State.RUNNING in states else State.QUEUED

"""Computes the state in which each task of a new run starts.

Every task is pending at first. These rules then apply, in order:

1. A task with a `skip_reason` in the plan is skipped.
2. A task is queued or skipped if its dependencies already allow that.
3. The members of a skipped call are skipped. They are the tasks of the pipeline that a task's `call` runs.

Rule 2 has one exception. If the leader must first evaluate a task, or look for a result to reuse, the task is not
queued. It stays pending, and is "due" for the leader.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.dependencies import PendingTask, Transition, transitions_of
from pistage.core.model import State, check_transition
from pistage.core.plans.plan import Plan, Task, When
from pistage.core.reasons import ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.value import Frozen, replace


class InitialStates(Frozen):
    """How the tasks of a new run start. Tasks are identified by name."""

    transitions: Mapping[str, Transition]  # of the tasks that are queued or skipped at once, in order
    due: set[str]  # the tasks that are ready, but wait for the leader
    states: Mapping[str, State]  # of all tasks; a due task counts as queued here


def initial_states_of(tx: Transaction, plan: Plan) -> InitialStates:
    """Decide how each task of a new run starts. `plan` must come from `without_templates`."""
    needs = _needs_for_transitions(tx, plan)
    states = {task.name: State.PENDING for task in plan.tasks}
    planned_skips = list(_planned_skips(plan, states))
    excused = {skip.name for skip in planned_skips}  # these do not block their dependents
    by_dependencies = list(transitions_of(_tasks_outside_calls(plan), states, excused, needs))
    member_skips = list(_skips_of_call_members(plan, states))
    candidates = {change.name: change for change in (*planned_skips, *by_dependencies, *member_skips)}

    ready = {name for name, change in candidates.items() if change.to is State.QUEUED}
    due = {task.name for task in plan.tasks if task.name in ready and _needs_leader(task)}
    transitions = {name: change for name, change in candidates.items() if name not in due}
    for change in transitions.values():
        check_transition(f"task {stable_repr(change.name)}", State.PENDING, change.to)
    return InitialStates(transitions=transitions, due=due, states=states)


def without_templates(plan: Plan) -> Plan:
    """Remove the template tasks, which get no rows. A call copies them for each of its items during the run."""
    templates = {task.name for task in plan.tasks if task.is_template}
    if not templates:
        return plan
    tasks = []
    for task in plan.tasks:
        if not task.is_template:
            needs = tuple(name for name in task.needs if name not in templates)
            tasks.append(replace(task, needs=needs))
    return replace(plan, tasks=tuple(tasks))


def is_late(task: Task) -> bool:
    """Return whether a task needs a decision from the leader during the run, and so cannot be queued directly.

    That is the case if the task has runtime expressions, a matrix, an approval, a wait or a deployment, or if planning
    rejected the task. The leader's decision also precedes any request for approval.
    """
    if task.late or task.refusal or task.wait:
        return True
    return task.matrix is not None or task.call is not None or task.approval is not None or task.deploys is not None


def _needs_leader(task: Task) -> bool:
    """Return whether the leader must evaluate a task, or look for a result to reuse, before the task is queued."""
    return is_late(task) or task.reuse is not None


def _needs_for_transitions(tx: Transaction, plan: Plan) -> Mapping[str, Sequence[str]] | None:
    """Return the argument `needs` of `transitions_of`: the dependencies of each task, or None for its simpler rules.

    By the simpler rules, every result except success counts as a failure. They are those of command version 1. Later
    versions use them too, unless a task has `when: failure`.
    """
    has_failure_task = any(task.when is When.FAILURE for task in plan.tasks)
    if not has_failure_task or command_version(tx.db) == versions.FIRST:
        return None
    return {task.name: task.needs for task in plan.tasks}


def _planned_skips(plan: Plan, states: dict[str, State]) -> Iterator[Transition]:
    """Skip the tasks that have a `skip_reason` in the plan. Update `states`, and yield each change."""
    # `relies_on` is the earlier run in which the task passed with the same files.
    codes = {one.task: ReasonCode.UNCHANGED for one in plan.fingerprints if one.relies_on}
    # `withheld` lists the tasks that need something that a remote run does not get, such as a secret.
    codes |= {one.task: ReasonCode.WITHHELD for one in plan.withheld}
    for position, task in enumerate(plan.tasks):
        if task.skip_reason is not None:
            states[task.name] = State.SKIPPED
            code = codes.get(task.name, ReasonCode.SKIPPED)
            yield Transition(position, task.name, State.SKIPPED, code.of(message=task.skip_reason))


def _tasks_outside_calls(plan: Plan) -> list[PendingTask]:
    """Return the tasks that are not members of a call. Only these can be queued when the run is created."""
    called = {task.name for task in plan.tasks if task.called_by is not None}
    waiting = []
    for position, task in enumerate(plan.tasks):
        if task.name not in called:
            own_needs = [name for name in task.needs if name not in called]
            waiting.append(PendingTask(position, task.name, own_needs, task.when))
    return waiting


def _skips_of_call_members(plan: Plan, states: dict[str, State]) -> Iterator[Transition]:
    """Skip the pending members of each skipped call. Update `states`, and yield each change."""
    for position, task in enumerate(plan.tasks):
        if task.called_by and states[task.called_by] == State.SKIPPED and states[task.name] == State.PENDING:
            states[task.name] = State.SKIPPED
            yield Transition(
                position, task.name, State.SKIPPED, ReasonCode.CALL_ENDED.of(task=task.called_by, state=State.SKIPPED)
            )

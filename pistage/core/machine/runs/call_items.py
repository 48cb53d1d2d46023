"""Creates the items of a call whose matrix is known only during the run, as copies of the plan's templates.

A "call" is a task that runs another pipeline. With a matrix, it runs that pipeline once for each combination of values
(a "leg"). Each such copy is an "item": one task that represents the whole copy, followed by the pipeline's tasks. The
plan holds the tasks of a single item as "templates".

For example, the task `deploy` calls a pipeline for each region that an earlier task outputs. The regions `eu` and `us`
then give two items, each with its own copy of that pipeline's tasks.

A "gang" is a group of tasks that must share one agent.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.demand import demands_of
from pistage.core.machine import deployment_tests
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import calls, submissions
from pistage.core.plans.called_tasks import copy_for_item
from pistage.core.plans.calls import free_name, tasks_within
from pistage.core.plans.plan import Plan, Task, mounted_volumes
from pistage.core.plans.variants import and_variants
from pistage.value import replace

# For the call ?2 of run ?1: the run's plan, the call's definition and dependencies, and whether it has items already.
_CALL: Final = """
SELECT plan, spec, needs, EXISTS (SELECT 1 FROM task INDEXED BY task_member WHERE run_id = ?1 AND call_of = ?2)
FROM task JOIN run ON run.id = run_id WHERE run_id = ?1 AND position = ?2
"""
# Selects a `_TaskRow` for each task of a run. A matrix job has `leg_of`, and the task of an item has an `item` other
# than 0. `instr` searches the task's JSON for an approval.
_TASKS: Final = """
SELECT name, position, IIF(leg_of IS NULL AND COALESCE(json_extract(spec, '$.item'), 0) = 0, spec, NULL),
  leg_of IS NULL AND instr(spec, '"approval":{'), LENGTH(spec)
FROM task WHERE run_id = ? ORDER BY position
"""


class _TaskRow(NamedTuple):
    """A task that the run already has."""

    name: str
    position: int
    spec: str | None  # its definition as JSON; None for a matrix job and for the task of an item
    has_approval: int  # never true for a matrix job
    spec_size: int


def make(tx: Transaction, key: TaskKey, legs: Sequence[c.Leg]) -> str | None:
    """Create an item with its tasks for each of `legs`. Past a limit, create nothing and return an error message."""
    plan_json, spec, needs, has_items = tx.db.execute(_CALL, key.id).fetchone()
    if has_items:  # this run is a retry, and has copied the items from the earlier run
        return None
    existing = [_TaskRow(*row) for row in tx.db.execute(_TASKS, (key.run_id,)).fetchall()]
    plan: Plan = codec.from_json(Plan, plan_json)
    templates = _templates_of(key.name, codec.from_json(Task, spec), plan)
    if problem := _exceeded_limit(templates, legs, existing):
        return problem

    # A "demand" is what a task requires of its agent. It also depends on the run's other tasks, so include those.
    existing_tasks = [codec.from_json(Task, row.spec) for row in existing if row.spec]
    plan = replace(plan, tasks=(*templates, *existing_tasks))
    template_demands = demands_of(plan)[: len(templates)]

    taken_names = {row.name for row in existing}
    shared_gangs = _gangs_with_external_storage(plan)
    first_position = existing[-1].position + 1  # items are also numbered from here, to be unique in the run
    item_names = []
    new_tasks: list[tuple[Task, str]] = []  # each with the demand of its template
    for number, leg in enumerate(legs, first_position):
        tasks = list(_tasks_of_item(templates, leg, number, taken_names, shared_gangs))
        item_names.append(tasks[0].name)
        new_tasks += zip(tasks, template_demands, strict=True)

    submissions.add_tasks(tx, key.run_id, first_position, new_tasks)
    calls.set_needs(tx, key, [*json.loads(needs), *item_names])  # the call finishes only after its items
    # A deployment's "tests" are later tasks that keep its environment locked, so that they cannot run against a newer
    # deployment. If the call is such a test, so are its new tasks.
    deployment_tests.extend(tx, key, range(first_position, first_position + len(new_tasks)))
    for name in item_names:
        tx.record(key.run_id, "item_made", task=name, called_by=key.name)
    return None


def _templates_of(call_name: str, call: Task, plan: Plan) -> list[Task]:
    """Return the tasks inside a call, at any depth. They inherit its `hold_s`: how long a failed step is paused."""
    names = tasks_within({call_name}, plan.callers)
    return [replace(task, hold_s=call.hold_s) for task in plan.tasks if task.name in names]


def _exceeded_limit(templates: Sequence[Task], legs: Sequence[c.Leg], existing: Sequence[_TaskRow]) -> str | None:
    """Return an error message if the items would make the run too large."""
    approvals = sum(row.has_approval for row in existing)
    size = sum(row.spec_size for row in existing)
    templates_size = sum(len(codec.to_json(Task, one)) for one in templates)
    # Count how often runtime expressions (`late`) read the item's values. A task's variants, which are alternative
    # plans for its matrix jobs, count too.
    reads = sum(expression.text.item_reads for task in and_variants(templates) for expression in task.late)
    values_size = reads * max(len(leg.matrix) for leg in legs)  # each read stores a copy of the item's values
    for what, so_far, per_item, limit in (
        ("tasks", len(existing), len(templates), limits.RUN_TASKS_MAX),
        ("approvals", approvals, sum(bool(one.approval) for one in templates), limits.APPROVALS_OF_RUN_MAX),
        ("bytes of task definitions", size, templates_size + values_size, limits.RUN_PLAN_BYTES_MAX),
    ):
        if per_item and so_far + per_item * len(legs) > limit:
            return f"with {len(legs)} items the run would have more than {limit} {what}: give each item several values"
    return None


def _tasks_of_item(
    templates: Sequence[Task], leg: c.Leg, number: int, taken_names: set[str], shared_gangs: set[str]
) -> Iterator[Task]:
    """Yield the tasks of one item, the item first, and add their names to `taken_names`.

    `number` is unique to the item. The item gets its own copy of each gang, except of those in `shared_gangs`.
    """
    # Every template's name starts with the first template's name. In the copies, the item's name replaces that start.
    endings = {one.name: one.name.removeprefix(templates[0].name) for one in templates}
    # The item is named `deploy:eu`, or `deploy:eu (2)` if that would give any of its tasks a name that is taken.
    item_name = free_name(f"{templates[0].called_by}:{leg.label}", taken_names, endings.values())
    names = {name: item_name + ending for name, ending in endings.items()}
    taken_names.update(names.values())
    for template in templates:
        task = copy_for_item(template, number, names, leg.matrix)
        if task.call is not None and task.name == item_name:
            task = replace(task, call=replace(task.call, values=leg.matrix), may_fail=leg.may_fail)
        gang = task.gang
        if gang is not None and gang not in shared_gangs:
            gang = f"{gang}.{number}"  # so that the items can use different agents
        yield replace(task, gang=gang, skip_reason=leg.skip_reason or task.skip_reason)


def _gangs_with_external_storage(plan: Plan) -> set[str]:
    """Return the gangs in which a task uses an external volume or network.

    All items use the same external volume or network, so their copies of such a gang must share one agent.
    """
    internal = {one.name for one in plan.volumes if not one.is_external}
    internal |= {one.name for one in plan.networks if not one.is_external}
    gangs = set()
    for task in plan.tasks:
        if not task.gang:
            continue
        networks = {one.network for context in task.contexts for one in context.networks}
        used = mounted_volumes(task.containers) | networks
        if used - internal:
            gangs.add(task.gang)
    return gangs

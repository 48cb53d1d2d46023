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
from typing import Final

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
# Selects five columns for each task of a run:
# 1. Its name.
# 2. Its position.
# 3. Its definition (`spec`), but NULL for a matrix job (it has `leg_of`) and for an item's task (`item` is not 0).
# 4. Whether it has an approval, found by a text search in its JSON. Matrix jobs do not count.
# 5. The size of its definition.
_TASKS: Final = """
SELECT name, position, IIF(leg_of IS NULL AND COALESCE(json_extract(spec, '$.item'), 0) = 0, spec, NULL),
  leg_of IS NULL AND instr(spec, '"approval":{'), LENGTH(spec)
FROM task WHERE run_id = ? ORDER BY position
"""


def make(tx: Transaction, key: TaskKey, legs: Sequence[c.Leg]) -> str | None:
    """Create an item with its tasks for each of `legs`. Past a limit, create nothing and return an error message."""
    plan_json, spec, needs, has_items = tx.db.execute(_CALL, key.id).fetchone()
    if has_items:  # this run is a retry, and has copied the items from the earlier run
        return None
    names, positions, specs, approvals, sizes = zip(*tx.db.execute(_TASKS, (key.run_id,)).fetchall(), strict=True)
    plan: Plan = codec.from_json(Plan, plan_json)
    within = tasks_within({key.name}, plan.callers)  # the names of the tasks inside this call, at any depth
    hold_s = codec.from_json(Task, spec).hold_s  # how long a failed step is paused; the items inherit it from the call
    templates = [replace(one, hold_s=hold_s) for one in plan.tasks if one.name in within]
    if problem := _exceeded_limit(templates, legs, tasks=len(names), approvals=sum(approvals), size=sum(sizes)):
        return problem
    # A "demand" is what a task requires of its agent. It also depends on the run's other tasks, so include those.
    existing_tasks = [codec.from_json(Task, one) for one in specs if one]
    plan = replace(plan, tasks=(*templates, *existing_tasks))
    demands = demands_of(plan)
    taken = set(names)
    shared = _gangs_with_external_storage(plan)
    first = positions[-1] + 1  # the first free position; items are also numbered from here, to be unique in the run
    # Each item is a list of tasks, whose first task stands for the item itself.
    items = [list(_copies(templates, leg, number, taken, shared)) for number, leg in enumerate(legs, first)]
    # Pair each new task with the demand of its template. The templates come first in `demands`, and `zip` drops the
    # demands of the existing tasks that follow.
    made = [pair for item in items for pair in zip(item, demands, strict=False)]
    submissions.add_tasks(tx, key.run_id, first, made)
    item_names = [item[0].name for item in items]
    calls.set_needs(tx, key, [*json.loads(needs), *item_names])  # the call finishes only after its items
    # A deployment's "tests" are later tasks that keep its environment locked, so that they cannot run against a newer
    # deployment. If the call is such a test, so are its new tasks.
    deployment_tests.extend(tx, key, range(first, first + len(made)))
    for item in items:
        tx.record(key.run_id, "item_made", task=item[0].name, called_by=key.name)
    return None


def _exceeded_limit(
    templates: Sequence[Task], legs: Sequence[c.Leg], *, tasks: int, approvals: int, size: int
) -> str | None:
    """Return an error message if the items would make the run too large.

    `tasks`, `approvals` and `size` (the bytes of all task definitions) are what the run has so far.
    """
    templates_size = sum(len(codec.to_json(Task, one)) for one in templates)
    # Count how often runtime expressions (`late`) read the item's values. A task's variants, which are alternative
    # plans for its matrix jobs, count too.
    reads = sum(expression.text.item_reads for task in and_variants(templates) for expression in task.late)
    values_size = reads * max(len(leg.matrix) for leg in legs)  # each read stores a copy of the item's values
    for what, existing, per_item, limit in (
        ("tasks", tasks, len(templates), limits.RUN_TASKS_MAX),
        ("approvals", approvals, sum(bool(one.approval) for one in templates), limits.APPROVALS_OF_RUN_MAX),
        ("bytes of task definitions", size, templates_size + values_size, limits.RUN_PLAN_BYTES_MAX),
    ):
        if per_item and existing + per_item * len(legs) > limit:
            return f"with {len(legs)} items the run would have more than {limit} {what}: give each item several values"
    return None


def _copies(templates: Sequence[Task], leg: c.Leg, number: int, taken: set[str], shared: set[str]) -> Iterator[Task]:
    """Yield the tasks of one item, the item first, and add their names to `taken`.

    `taken` has the task names in use, and `number` is unique to the item. The item gets its own copy of each gang,
    except of those in `shared`.
    """
    # Every template's name starts with the first template's name. In the copies, the item's name replaces that start.
    endings = {one.name: one.name.removeprefix(templates[0].name) for one in templates}
    # The item is named `deploy:eu`, or `deploy:eu (2)` if that would give any of its tasks a name that is taken.
    item_name = free_name(f"{templates[0].called_by}:{leg.label}", taken, endings.values())
    names = {name: item_name + ending for name, ending in endings.items()}
    taken.update(names.values())
    for template in templates:
        task = copy_for_item(template, number, names, leg.matrix)
        if task.call is not None and task.name == item_name:
            task = replace(task, call=replace(task.call, values=leg.matrix), may_fail=leg.may_fail)
        gang = task.gang
        if gang is not None and gang not in shared:  # each item gets its own group, so items can use different agents
            gang = f"{gang}.{number}"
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

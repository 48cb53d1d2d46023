"""Variants: separately planned copies of a matrix task, one for each combination of its literal matrix values.

Some keys, such as `run`, are rendered during planning. If such a key uses `.matrix`, the task is planned once for each
combination. For example, `os: [linux, mac]` gives two variants. The task itself then has only placeholders in these
keys, and each matrix job runs a variant. Code that changes the steps of a plan must also change those of the variants.

A variant is identified by its `matrix.include`, a JSON list with one row of the values that it was planned for, such as
`[{"os": "linux"}]`. The row has only the names whose values are written literally in the file.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from pistage.core import limits
from pistage.core.paths.matrix_values import MATRIX_VALUE
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.values.json_writer import dumps
from pistage.core.values.lines import short_line
from pistage.core.values.parameters import loads
from pistage.core.values.stable_unicode import mask_unassigned
from pistage.value import replace

#: The fields that a job takes from its matrix task instead of its variant. They are either the same for all jobs, or
#: are set only after the variants were planned.
_SHARED: Final = ("name", "needs", "when", "gang", "hold_s", "reuse", "approval", "deploys", "is_retirement")


def variant_key(values: Mapping[str, object], names: Iterable[str]) -> str:
    """Return the `matrix.include` that identifies the variant of a job with the matrix values `values`.

    `names` are the names whose values are written literally in the file. The other values are left out.
    """
    return dumps([{name: values[name] for name in sorted(names)}])


def variant_finder(task: Task) -> Callable[[Mapping[str, object]], int | None]:
    """Return a function that maps a job's matrix values to the index of its variant, or to None."""
    indexes = {one.matrix.include: index for index, one in enumerate(task.variants) if one.matrix}
    # All variants have the same names in their row, so the first variant supplies them.
    first_key = next(iter(indexes), "[{}]")  # an empty row if there are no variants
    names = loads(first_key)[0]  # the key's only row; `variant_key` iterates over its names
    return lambda values: indexes.get(variant_key(values, names))


def task_of_job(task: Task, variant: int | None) -> Task:
    """Return the task that a job of the matrix `task` runs, given the index of its variant."""
    if variant is None:
        return task
    return replace(task.variants[variant], **{name: getattr(task, name) for name in _SHARED})


def and_variants(tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks, each followed by its variants."""
    return [one for task in tasks for one in (task, *task.variants)]


def with_each_task(plan: Plan, change: Callable[[Task], Task]) -> Plan:
    """Return the plan with `change` applied to every task and variant."""
    tasks = (replace(change(task), variants=tuple(map(change, task.variants))) for task in plan.tasks)
    return replace(plan, tasks=tuple(tasks))


def step_name_for(name: str, values: object) -> str:
    """Insert a job's matrix `values` into a step's name. A name is no template, so other braces stay as written."""
    masked_name = mask_unassigned(name)  # the state machine stores the result
    if not isinstance(values, Mapping) or not MATRIX_VALUE.search(masked_name):
        return name
    texts = texts_of(values)

    def inserted(found: re.Match[str]) -> str:
        flattened_name = "_".join(filter(None, found.groups()))  # `.matrix.os.cc` becomes `os_cc`, as in `texts_of`
        return texts.get(flattened_name, found[0])

    completed = mask_unassigned(MATRIX_VALUE.sub(inserted, masked_name))
    return short_line(completed, limits.NAME_CHARS_MAX) or name

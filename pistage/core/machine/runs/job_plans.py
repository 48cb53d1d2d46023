"""Gives a matrix job a plan of its own, if it cannot share the plan of its matrix.

That is the case if the names of its steps contain matrix values, or if it runs a "variant": one of several plans that
the matrix has for jobs with different values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs.task_slots import slot_column
from pistage.core.paths.matrix_values import has_matrix_values
from pistage.core.plans.plan import Task
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import step_name_for, task_of_job
from pistage.core.values.parameters import loads
from pistage.core.values.stable_unicode import mask_unassigned
from pistage.value import replace

#: Stores a job's plan (`spec`), and the columns derived from it. `demand` is what the job requires of an agent,
#: and stays unchanged if its parameter is NULL.
SET: Final = """
UPDATE task SET spec = ?, demand = COALESCE(?, demand), queue_timeout_ms = ?, cpus_milli = ?, memory_bytes = ?,
  gpus = ?, slot = ?
WHERE run_id = ? AND position = ?
"""


def rows_of(tx: Transaction, key: TaskKey, legs: Sequence[c.Leg], first: int) -> list[tuple[object, ...]] | None:
    """Return the parameters of `SET` for each of the jobs `legs`, whose positions start at `first`.

    Return an empty list if the jobs use the plan of their matrix, and None if their variants are too large.
    """
    spec, demand = tx.db.execute("SELECT spec, demand FROM task WHERE run_id = ? AND position = ?", key.id).fetchone()
    task: Task | None = codec.from_json_or_none(Task, spec)
    if task is None or command_version(tx.db) < versions.JOB_PLANS_SINCE:
        return []
    if not task.variants and not has_matrix_values(mask_unassigned(step.name) for step in task.steps()):
        return []
    rows = list[tuple[object, ...]]()
    size = 0
    for position, leg in enumerate(legs, first):
        job = _with_step_names(task_of_job(task, leg.variant), loads(leg.matrix))
        text = codec.to_json(Task, job)
        size += len(text)
        if size > limits.JOB_PLANS_CHARS_MAX:
            return None if task.variants else []  # jobs that differ only in step names can share the matrix's plan
        own_demand = None  # `SET` then keeps the job's current demand
        if task.variants:
            matrix_demand = demands.from_json(demand)
            own_demand = demands.to_json(demands.demand_of_variant(job, leg.constraints, matrix_demand))
        timeout_ms = None if job.queue_timeout_s is None else round(job.queue_timeout_s * 1000)
        cpus_milli = job.resources.cpus_milli or 0
        memory_bytes = job.resources.memory_bytes or 0
        gpus = job.resources.gpus
        slot = slot_column(job)
        rows.append((text, own_demand, timeout_ms, cpus_milli, memory_bytes, gpus, slot, key.run_id, position))
    return rows


def _with_step_names(job: Task, values: object) -> Task:
    """Fill the job's matrix `values` into the names of its steps."""
    body = with_steps(job.body, lambda step: replace(step, name=step_name_for(step.name, values)))
    return replace(job, body=body)

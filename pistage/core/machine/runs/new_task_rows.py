"""Builds the row of the table `task` for a task that is added to a run.

`INSERT_TASK` takes the run's id, `ready_at` and `finished_at`, followed by the values that `task_row` returns. Those
values are the same for all runs of a plan.
"""

from __future__ import annotations

from pistage.core import codec, limits
from pistage.core.machine.runs.dependencies import Transition
from pistage.core.machine.runs.initial_states import is_late
from pistage.core.machine.runs.task_slots import slot_column
from pistage.core.model import State
from pistage.core.plans.plan import Task

_TASK_COLUMNS = """
run_id ready_at finished_at position name state reason needs run_when is_skip_planned gang has_volumes demand
queue_timeout_ms cpus_milli memory_bytes gpus attempts failures legs_max fails_fast may_fail late_state
reuse_state spec
""".split()  # noqa: SIM905 - one line per column would fill a page
_TASK_COLUMNS.append("slot")
INSERT_TASK = f"INSERT INTO task ({', '.join(_TASK_COLUMNS)}) VALUES ({', '.join('?' * len(_TASK_COLUMNS))})"


def task_row(
    position: int, task: Task, transition: Transition | None, demand: str, reason: str, *, is_due: bool
) -> tuple[State, tuple[object, ...]]:
    """Return a new task's state, and its values for `_TASK_COLUMNS` from `position` on.

    `transition` is None if the task stays pending. `demand` is what the task requires of an agent, as JSON.
    """
    state = State.PENDING if transition is None else transition.to
    is_skip_planned = int(task.skip_reason is not None)
    has_volumes = int(any(mount.kind == "volume" for container in task.containers for mount in container.mounts))
    late_state, reuse_state = _leader_states(task, is_due=is_due)
    matrix = task.matrix
    legs_max = None if matrix is None else (matrix.max_parallel or limits.LEGS_MAX)
    fails_fast = None if matrix is None else int(matrix.fail_fast)
    row = (
        position,
        task.name,
        state,
        reason,
        codec.canonical_json(task.needs),
        task.when,  # run_when
        is_skip_planned,
        task.gang,
        has_volumes,
        demand,
        queue_timeout_ms(task),
        task.resources.cpus_milli or 0,
        task.resources.memory_bytes or 0,
        task.resources.gpus,
        0,  # attempts
        "{}",  # failures
        legs_max,
        fails_fast,
        1 if task.may_fail else None,
        late_state,
        reuse_state,
        codec.to_json(Task, task),  # spec
        slot_column(task),
    )
    return state, row


def queue_timeout_ms(task: Task) -> int | None:
    return None if task.queue_timeout_s is None else round(task.queue_timeout_s * 1000)


def _leader_states(task: Task, *, is_due: bool) -> tuple[str | None, str | None]:
    """Return the columns `late_state` and `reuse_state`, which track the two steps that the leader may take for a task.

    It first evaluates the task, and then looks for a result to reuse. A column is None if the task does not need that
    step, "due" if the leader can take the step now, and otherwise "waiting".
    """
    first_step = "due" if is_due else "waiting"
    if is_late(task):
        reuse_state = None if task.reuse is None else "waiting"  # waits for the evaluation
        return first_step, reuse_state
    reuse_state = None if task.reuse is None else first_step
    return None, reuse_state

"""Evaluates runtime expressions on the leader, once the outputs that they read are available.

This also expands matrix tasks into matrix jobs. The state machine determines which tasks are due. The leader proposes
the results as a Raft command, so every master applies the same values.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from sqlite3 import Row
from typing import Any, Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.commands import Leg, Resolution, ResolveTasks, versions
from pistage.core.definition.planner.runtime_expressions import (
    EndedLeg,
    NeededTask,
    ResolutionError,
    ResolvedLeg,
    resolve_task,
    values_of_task,
)
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.definition.templates.values import TemplateError, Value
from pistage.core.model import State
from pistage.core.plans.plan import Task
from pistage.errors import PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.planning.gates import refusal_at_gates
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import task_queries
from pistage.master.state.queries.repositories import change_queries
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_TASKS_AT_ONCE = 100
_OUTPUTS_AT_ONCE: Final = limits.READ_OUTPUTS_CHARS_MAX  # total size of the outputs loaded in one round
_LEG_BYTES = 200  # estimated size of a matrix job in a Raft command, apart from its values
_UNCHANGED: Final = "the push changes no file that matches 'changed'"
_COMMAND_BYTES_MAX: Final = limits.MIB  # a larger command holds only a single task


class _Needed(NamedTuple):
    """The state row of a dependency of a task, or of one of the dependency's matrix jobs or members.

    A task can call another pipeline. The tasks of that pipeline are then the "members" of the calling task.
    """

    name: str
    state: str
    spec: str
    outputs: str
    position: int
    is_matrix: int
    leg_of: int | None  # for a matrix job ("leg"), the position of its matrix task
    matrix: str | None  # JSON: the values of a matrix job
    awaited: str | None = None  # JSON: the runs that it waited for
    call_of: int | None = None  # for a member of a dependency, the position of its calling task
    exit_code: int | None = None


class DueTask(Frozen, kw_only=False):
    """A task whose runtime expressions are ready to be evaluated, with the state rows of its dependencies."""

    run_id: str
    position: int
    spec: str
    needed: tuple[_Needed, ...]
    outputs_chars: int  # total size of the outputs that it reads; if too large, `needed` is empty
    skipped: tuple[str, ...] = ()  # for a deployment with gates: the run's tasks that a condition has skipped


class RuntimeExpressionResolver:
    """Evaluates runtime expressions: templates in a task that read the outputs of earlier tasks.

    A task's expressions are evaluated as soon as those outputs are available. Run `serve` while this master is the
    leader. After a leader change, the new leader continues with the tasks that are still waiting.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        on_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread,
    ) -> None:
        self._replica = replica
        self._on_thread = on_thread  # evaluation can take a fraction of a second
        # True while `_decide_unchanged` may be waiting for an earlier run. Any change to a run then wakes the loop.
        self._awaits_runs = False
        self._work = DueWork(
            replica,
            self._resolve_due,
            is_new=lambda outcome: outcome.has_due_tasks or (self._awaits_runs and bool(outcome.runs)),
            waiting="evaluation of runtime expressions is delayed",
        )

    async def serve(self) -> None:
        """Evaluate each task's runtime expressions once the outputs that they read exist, until cancelled."""
        await self._work.serve()

    async def _resolve_due(self) -> bool:
        """Resolve one batch of tasks, and return whether there were any."""
        async with self._replica.reader.snapshot() as snapshot:
            due = await self._due_tasks(snapshot)
            decided = await self._decide_unchanged(snapshot)
        if decided:
            await self._replica.propose(ResolveTasks(resolutions=decided))
        if due:
            for resolutions in await self._on_thread(_resolve, due):
                await self._replica.propose(ResolveTasks(resolutions=tuple(map(self._for_masters, resolutions))))
        return bool(due or decided)

    def _for_masters(self, resolution: Resolution) -> Resolution:
        """Drop a resolution's notes while some master is too old to store them."""
        if resolution.notes and self._replica.command_version < versions.MATRIX_IDENTITY_SINCE:
            return replace(resolution, notes=())
        return resolution

    async def _decide_unchanged(self, snapshot: Snapshot) -> tuple[Resolution, ...]:
        """Decide the tasks whose `changed` patterns match no file of the push.

        Skipping such a task is safe only if it passed in the preceding run of the same ref. If it did not pass there,
        it fails here too. While it is unfinished in that run, no decision is made yet.
        """
        rows = await task_queries.due_unchanged(snapshot)
        decided = []
        self._awaits_runs = bool(rows)
        for run_id, position, name, since, refusal in rows:
            has_passed = await change_queries.has_passed_since(snapshot, run_id, name, since)
            if has_passed is None:  # it is still unfinished in the earlier run
                continue
            if has_passed:
                decided.append(Resolution(run_id=run_id, position=position, skip_reason=_UNCHANGED))
            else:
                decided.append(Resolution(run_id=run_id, position=position, failure=refusal))
        return tuple(decided[:_TASKS_AT_ONCE])

    async def _due_tasks(self, snapshot: Snapshot) -> list[DueTask]:
        """Load the next batch of tasks whose runtime expressions can be evaluated now.

        The outputs of each task's dependencies are loaded too, because the expressions read them. The batch is smaller
        if those outputs are large.
        """
        found: list[DueTask] = []
        total = 0
        rows = await task_queries.due_to_resolve(snapshot, _TASKS_AT_ONCE)
        read_by_row = await self._on_thread(_groups_read_in, [row["spec"] for row in rows]) if rows else ()
        for row, read in zip(rows, read_by_row, strict=True):
            task = await load_due_task(snapshot, row, read)
            found.append(task)
            if task.outputs_chars <= limits.READ_OUTPUTS_CHARS_MAX:  # larger outputs were not loaded
                total += task.outputs_chars
            if total > _OUTPUTS_AT_ONCE:
                break
        return found


async def load_due_task(snapshot: Snapshot, row: Row, read: Sequence[str]) -> DueTask:
    """Load a due task with its dependencies, and the outputs of those in `read`."""
    outputs_chars, needed_rows = await task_queries.needed_by(snapshot, row, read)
    return DueTask(
        run_id=row["run_id"],
        position=row["position"],
        spec=row["spec"],
        needed=tuple(_Needed(*one) for one in needed_rows),
        outputs_chars=outputs_chars,
        skipped=await task_queries.skipped_by_conditions(snapshot, row["run_id"]) if row["has_gates"] else (),
    )


def values_of_tasks(rows: Sequence[Row]) -> dict[str, Value]:
    """Return finished tasks by name, in the form of `.needs`. The rows have the columns of `_Needed`."""
    return {one.name: values_of_task(one) for one in _needed_tasks([_Needed(*row) for row in rows])}


def _groups_read_in(specs: Sequence[str]) -> list[list[str]]:
    """Return, for each task, the names of the dependencies whose outputs its runtime expressions read."""
    return [groups_read(spec) for spec in specs]


def groups_read(spec: str) -> list[str]:
    """Return the names of the dependencies whose outputs a stored task reads."""
    try:
        task: Task = codec.from_json(Task, spec)
        # `task.late` holds the task's runtime expressions.
        paths = (path for expression in task.late for path in paths_read_by(expression.text))
        # The path of `.needs.build.outputs` starts with NEEDS and "build".
        return sorted({path[1] for path in paths if path[0] == NEEDS})
    except PistageError, TemplateError:
        return []  # evaluating the task reports the error


def _resolve(due: Sequence[DueTask]) -> Iterator[tuple[Resolution, ...]]:
    """Evaluate the runtime expressions of these tasks.

    Return the results in groups that are each small enough for one Raft command.
    """
    groups: list[list[Resolution]] = [[]]
    size = 0
    for one in due:
        resolution = resolution_of(one)
        resolution_size = _size_of(resolution)
        size += resolution_size
        if size > _COMMAND_BYTES_MAX and groups[-1]:
            groups.append([])
            size = resolution_size
        groups[-1].append(resolution)
    return iter([tuple(group) for group in groups])


def _size_of(resolution: Resolution) -> int:
    values = [*resolution.values, *(value for leg in resolution.legs for value in leg.values)]
    return sum(map(len, values)) + _LEG_BYTES * len(resolution.legs)


def resolution_of(due: DueTask) -> Resolution:
    """Evaluate the runtime expressions of one task. Any error becomes the task's failure."""
    if due.outputs_chars > limits.READ_OUTPUTS_CHARS_MAX:
        produced = f"{due.outputs_chars / limits.MIB:.1f} MiB"
        limit = f"{limits.READ_OUTPUTS_CHARS_MAX / limits.MIB:.1f} MiB"
        reason = f"the tasks whose outputs it reads produced {produced}, and the limit is {limit}: pass files instead"
        return Resolution(run_id=due.run_id, position=due.position, failure=reason)
    try:
        task: Task = codec.from_json(Task, due.spec)
        needed = _needed_tasks(due.needed)
        made = resolve_task(task, needed)
        refusal = task.refusal or refusal_at_gates(task, due.skipped)
        if refusal and made.skip_reason is None:  # it cannot run, and nothing skips it
            return Resolution(run_id=due.run_id, position=due.position, failure=refusal)
    except (PistageError, ResolutionError) as error:
        return Resolution(run_id=due.run_id, position=due.position, failure=str(error))
    except Exception as bug:  # an exception would stop this leader, and then each of its successors
        log.exception("run=%s cannot evaluate the runtime expressions of task %d", due.run_id, due.position)
        reason = f"its runtime expressions could not be evaluated: {type(bug).__name__}"
        return Resolution(run_id=due.run_id, position=due.position, failure=reason)
    return Resolution(
        run_id=due.run_id,
        position=due.position,
        values=made.values,
        constraints=made.constraints,
        skip_reason=made.skip_reason,
        legs=tuple(map(_leg, made.legs or ())),
        notes=made.notes,
    )


def _leg(leg: ResolvedLeg) -> Leg:
    made = leg.task
    return Leg(
        label=leg.label,
        matrix=leg.matrix,
        values=made.values,
        constraints=made.constraints,
        skip_reason=made.skip_reason,
        may_fail=leg.may_fail,
        variant=leg.variant,
    )


def _needed_tasks(rows: Sequence[_Needed]) -> list[NeededTask]:
    """Arrange rows as a tree: a matrix job goes under its matrix task, and a member of a call under the calling task.

    `children` maps the position of a task to the rows under it. The key None holds the direct dependencies.
    """
    children: dict[int | None, list[_Needed]] = defaultdict(list)
    for one in rows:
        parent = one.call_of if one.leg_of is None else one.leg_of
        children[parent].append(one)
    return [_needed_task(one, children) for one in children[None]]


def _needed_task(one: _Needed, children: Mapping[int | None, Sequence[_Needed]]) -> NeededTask:
    """Convert the row of a dependency, with the members of its call or the jobs of its matrix."""
    task: Task = codec.from_json(Task, one.spec)
    if task.call is not None:
        members = tuple(_needed_task(member, children) for member in children[one.position])
        return NeededTask(name=one.name, state=State(one.state), call=task.call, members=members)
    legs = None
    if one.is_matrix:
        legs = tuple(
            EndedLeg(matrix=leg.matrix or "{}", state=State(leg.state), outputs=leg.outputs or "{}")
            for leg in children[one.position]
        )
    state = State(one.state)
    outputs = one.outputs or "{}"
    return NeededTask(
        name=one.name,
        state=state,
        declared=task.outputs,
        outputs=outputs,
        legs=legs,
        awaited=one.awaited,
        exit_code=one.exit_code,
    )

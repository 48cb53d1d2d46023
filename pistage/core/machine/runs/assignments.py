"""Assigns queued tasks to agents, after rechecking every condition that the scheduler relied on.

The scheduler decides from a view that may be outdated by the time its command is applied. An assignment is therefore
refused unless the task is still queued, and the agent, the project, the run's queue and the concurrency groups all have
room for it.

A "gang" is a group of tasks that must run on one agent, because they share networks or volumes. Once a gang has an
agent, its other tasks are "pinned" there, and may start even while that agent drains.
"""

from __future__ import annotations

import json
import sqlite3
from typing import NamedTuple

from pistage.core import commands as c
from pistage.core.changes import AttemptPlaced
from pistage.core.machine.access.project_isolation import are_projects_isolated
from pistage.core.machine.outcome import SendAssignment, Transaction
from pistage.core.machine.placement import one_task_agents
from pistage.core.machine.placement.colocation import COLOCATION_AGENT, PINS_TASKS
from pistage.core.machine.runs import states
from pistage.core.machine.runs.project_quotas import RemainingQuota
from pistage.core.machine.runs.task_slots import SLOT, FreeSlots, slot_in
from pistage.core.machine.runs.untrusted import IS_COUNTED_SEPARATELY
from pistage.core.model import State
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# Selects a `_TaskRow`, given a run id and the task's position in the run.
# A run is "parked" while all it does is wait. It then does not count towards the limits of its queue and project. To
# continue, it must pass those limits again, so its state is selected as 'queued'. A parked run keeps its place in its
# concurrency group, so the group is selected as NULL and is not checked again.
_TASK = f"""
SELECT task.name, task.state, task.ready_at, task.attempts, task.gang, task.cpus_milli, task.memory_bytes, task.gpus,
  IIF(run.is_parked, 'queued', run.state), run.owner, run.project, run.queue,
  IIF(run.is_parked, NULL, run.concurrency), run.concurrency_limit,
  run.is_untrusted OR run.is_backfill, task.has_volumes, {SLOT}
FROM task JOIN run ON run.id = task.run_id WHERE task.run_id = ? AND task.position = ?
"""
# The `_Amounts` that an agent's unfinished attempts occupy.
_USED = """
SELECT COALESCE(SUM(task.cpus_milli), 0), COALESCE(SUM(task.memory_bytes), 0), COALESCE(SUM(task.gpus), 0), COUNT(*)
FROM attempt JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
WHERE attempt.agent_id = ? AND attempt.state IN ('queued', 'running')
"""
_AGENT = "SELECT epoch, state, is_draining, cpus_milli, memory_bytes, gpus, slots, drain_phase FROM agent WHERE id = ?"
# The projects that the agent ?1 is dedicated to, and whether it may run only one task (see `_AgentRoom`).
_GRANTED = f"""
SELECT (SELECT projects FROM agent_projects WHERE agent_id = ?1),
       (SELECT {one_task_agents.ONCE} FROM agent WHERE id = ?1)
"""
_IN_GROUP = "SELECT COUNT(*) FROM run WHERE concurrency = ? AND state = 'running'"
# Counts the running runs of a queue, without the parked ones.
# - `COALESCE(project = ?, 1)` selects one project, or all if the parameter is NULL.
# - The last parameter says whether the new run is untrusted or part of a backfill. For such a run, all runs count. For
#   an ordinary run, only other ordinary runs count.
_IN_QUEUE = f"""
SELECT COUNT(*) FROM run WHERE queue = ? AND state = 'running' AND is_parked IS NULL AND COALESCE(project = ?, 1)
AND (? OR NOT {IS_COUNTED_SEPARATELY})
"""
# Selects the agent to which a gang is pinned, given a run id and the gang's name. The gang's networks and volumes are
# on the agent of its latest attempt (`COLOCATION_AGENT`). They count only while that agent is up, and a drain has not
# released them (`PINS_TASKS`). The innermost SELECT provides the row `task` that `COLOCATION_AGENT` reads.
_GANG_AGENT = f"""
SELECT id FROM agent
WHERE {PINS_TASKS} AND id = (SELECT {COLOCATION_AGENT} FROM (SELECT ? AS run_id, ? AS gang) AS task)
"""

#: What a task requests: CPU in millicores, memory in bytes, and the number of GPUs.
_Resources = tuple[int, int, int]
#: The agent of each gang, by run id and gang name. None means that the gang has no agent yet.
_GangAgents = dict[tuple[str, str], str | None]


def assign(tx: Transaction, command: c.AssignTasks) -> dict[str, object]:
    """Assign queued tasks to the agents that the scheduler chose, unless a choice is no longer valid.

    In the result, `refused` maps the attempt id of each rejected assignment to the reason. `fence` is the fencing token
    of the new attempts: this command's log index. By it, the masters reject the requests of a replaced attempt.
    """
    assigner = _Assigner(tx)
    refused: dict[str, str] = {}
    for assignment in command.assignments:
        try:
            assigner.assign(assignment)
        except PistageError as refusal:
            refused[assignment.attempt_id] = str(refusal)
    return {"fence": tx.index, "refused": refused}


class _TaskRow(NamedTuple):
    """A row of the query `_TASK`."""

    name: str
    state: str
    ready_at: int
    attempts: int
    gang: str | None
    cpus_milli: int
    memory_bytes: int
    gpus: int
    run_state: str
    owner: str
    project: str
    queue: str
    concurrency: str | None
    concurrency_limit: int
    is_counted_separately: int | None  # the run is untrusted or part of a backfill
    has_volumes: int
    slot: str | None  # JSON for `slot_in`, if the task has a concurrency group; unrelated to an agent's `slots`

    @property
    def resources(self) -> _Resources:
        return self.cpus_milli, self.memory_bytes, self.gpus

    @property
    def starts_run(self) -> bool:
        """Return whether the task's run is still queued, or parked, so that it starts with this task."""
        return self.run_state == State.QUEUED


class _Amounts(NamedTuple):
    """Amounts of an agent's resources. Each task takes one of its `slots`."""

    cpus_milli: int
    memory_bytes: int
    gpus: int
    slots: int


class _AgentRow(NamedTuple):
    """A row of the query `_AGENT`."""

    epoch: int
    state: str
    is_draining: int
    cpus_milli: int
    memory_bytes: int
    gpus: int
    slots: int
    drain_phase: str | None

    @property
    def is_past_drain(self) -> bool:
        """Return whether the agent drains and takes no task at all. While "finishing", it still takes pinned ones."""
        return bool(self.is_draining) and self.drain_phase != "finishing"


class _AgentRoom:
    """What one agent can still take. It is read from the database once, and then updated with each assignment."""

    def __init__(self, db: sqlite3.Connection, agent_id: str) -> None:
        self._db = db
        self._agent_id = agent_id
        row = db.execute(_AGENT, (agent_id,)).fetchone()
        self._agent = None if row is None else _AgentRow(*row)
        self.is_draining = bool(self._agent and self._agent.is_draining)
        self._used = _Amounts(*db.execute(_USED, (agent_id,)).fetchone())
        # `_one_task_state` is None for an ordinary agent. For an agent that runs only one task, it is "fresh" before
        # that task and "spent" afterwards.
        projects, self._one_task_state = db.execute(_GRANTED, (agent_id,)).fetchone()
        self.dedicated_to: list[str] | None = None if projects is None else json.loads(projects)  # None if it is shared

    @property
    def has_had_its_one_task(self) -> bool:
        return bool(self._one_task_state == "spent")

    def refuse_unless_free(self, epoch: int, wanted: _Resources) -> None:
        """Raise PistageError `conflict` unless the agent can take another task.

        The agent must be up, not past a drain, and have the `wanted` resources free. It must also still have the given
        `epoch`, a counter that increases when the agent restarts or returns after being lost.
        """
        agent = self._agent
        if agent is None or agent.epoch != epoch or agent.state != "up" or agent.is_past_drain:
            raise PistageError(Code.CONFLICT, f"agent {self._agent_id} takes no work in epoch {epoch}")
        capacity = _Amounts(agent.cpus_milli, agent.memory_bytes, agent.gpus, agent.slots)
        if any(needed > whole for needed, whole in zip(self._used_with(wanted), capacity, strict=True)):
            raise PistageError(Code.CONFLICT, f"agent {self._agent_id} has no room")

    def take(self, wanted: _Resources) -> None:
        self._used = self._used_with(wanted)
        if self._one_task_state == "fresh":
            self._one_task_state = "spent"
            one_task_agents.spend(self._db, self._agent_id)

    def _used_with(self, wanted: _Resources) -> _Amounts:
        """Return what would be in use with one more task, which requests `wanted`."""
        cpus_milli, memory_bytes, gpus = wanted
        used = self._used
        return _Amounts(
            used.cpus_milli + cpus_milli, used.memory_bytes + memory_bytes, used.gpus + gpus, used.slots + 1
        )


class _Assigner:
    """Carries out the assignments of one command. Each sees the capacity that the earlier ones have left."""

    def __init__(self, tx: Transaction) -> None:
        self._tx = tx
        self._rooms: dict[str, _AgentRoom] = {}  # by agent id
        self._quotas: dict[str, RemainingQuota] = {}  # by project
        self._gang_agents: _GangAgents = {}
        self._group_slots = FreeSlots(tx.db)  # of the tasks' concurrency groups

    def assign(self, assignment: c.Assignment) -> None:
        """Check one assignment and carry it out, or raise PistageError."""
        tx = self._tx
        run_id = assignment.run_id
        room = self._room_of(assignment.agent_id)
        task = _load_queued_task(tx, run_id, assignment.position)
        resources = task.resources
        starts_run = task.starts_run

        room.refuse_unless_free(assignment.agent_epoch, resources)
        quota = self._quota_of(task.project)
        is_untrusted = bool(task.is_counted_separately)  # quotas treat a run of a backfill like an untrusted run
        quota.refuse_unless_free(room.dedicated_to, resources, is_first=starts_run, is_untrusted=is_untrusted)
        is_pinned = False
        if task.gang is not None:
            _refuse_unless_with_its_gang(tx.db, assignment, task.gang, self._gang_agents)
            is_pinned = self._gang_agents.get((run_id, task.gang)) is not None
        _refuse_if_only_for_pinned(room, assignment, is_pinned=is_pinned)
        if starts_run:
            _refuse_unless_run_may_begin(tx.db, task)
        if (slot := slot_in(task.slot)) is not None:
            self._group_slots.take((run_id, assignment.position), slot)  # the last check: raises if the group is full

        room.take(resources)
        quota.take(resources)
        if task.gang is not None:
            self._gang_agents[run_id, task.gang] = assignment.agent_id
        _store_attempt(tx, assignment, task.name, task.attempts + 1)
        tx.changes.append(
            AttemptPlaced(
                attempt_id=assignment.attempt_id,
                agent_id=assignment.agent_id,
                run_id=run_id,
                position=assignment.position,
                owner=task.owner,
                gang=task.gang,
                cpus_milli=task.cpus_milli,
                memory_bytes=task.memory_bytes,
                gpus=task.gpus,
                project=task.project,
                has_volumes=bool(task.has_volumes),
                slot=slot,
            )
        )
        if starts_run:
            states.start(tx, run_id)
        tx.effects.append(SendAssignment(attempt_id=assignment.attempt_id, agent_id=assignment.agent_id))

    def _room_of(self, agent_id: str) -> _AgentRoom:
        if agent_id not in self._rooms:
            self._rooms[agent_id] = _AgentRoom(self._tx.db, agent_id)
        return self._rooms[agent_id]

    def _quota_of(self, project: str) -> RemainingQuota:
        if project not in self._quotas:
            self._quotas[project] = RemainingQuota(self._tx.db, project)
        return self._quotas[project]


def _load_queued_task(tx: Transaction, run_id: str, position: int) -> _TaskRow:
    """Return a task that is queued and ready, or raise PistageError."""
    row = tx.db.execute(_TASK, (run_id, position)).fetchone()
    task = None if row is None else _TaskRow._make(row)
    if task is None or task.state != State.QUEUED or task.ready_at > tx.at:
        raise PistageError(Code.CONFLICT, f"task {position} of run {run_id} is not waiting for a place")
    return task


def _store_attempt(tx: Transaction, assignment: c.Assignment, name: str, number: int) -> None:
    run_id = assignment.run_id
    position = assignment.position
    attempt_id = assignment.attempt_id
    tx.db.execute(
        "INSERT INTO attempt (id, run_id, position, number, agent_id, fence, state, reason, runtime, assigned_at)"
        " VALUES (?, ?, ?, ?, ?, ?, 'queued', '', '', ?)",
        (attempt_id, run_id, position, number, assignment.agent_id, tx.index, tx.at),
    )
    tx.db.execute(
        "UPDATE task SET state = 'running', reason = '', attempts = ?, attempt_id = ?,"
        " started_at = COALESCE(started_at, ?) WHERE run_id = ? AND position = ? AND state = 'queued'",
        (number, attempt_id, tx.at, run_id, position),
    )
    tx.record(run_id, "task_assigned", task=name, attempt=attempt_id, agent=assignment.agent_id, number=number)


def _refuse_if_only_for_pinned(room: _AgentRoom, assignment: c.Assignment, *, is_pinned: bool) -> None:
    """Refuse a task that is not pinned to the agent, if that agent takes only its pinned tasks."""
    if room.is_draining and not is_pinned:
        raise PistageError(Code.CONFLICT, f"agent {assignment.agent_id} takes no work while it drains")
    if room.has_had_its_one_task and not is_pinned:
        raise PistageError(Code.CONFLICT, f"agent {assignment.agent_id} has had its one task")


def _refuse_unless_with_its_gang(
    db: sqlite3.Connection, assignment: c.Assignment, gang: str, gangs: _GangAgents
) -> None:
    """Refuse the assignment if the gang is pinned to another agent. Afterwards, `gangs` has an entry for the gang."""
    key = (assignment.run_id, gang)
    if key not in gangs:
        bound = db.execute(_GANG_AGENT, key).fetchone()
        gangs[key] = None if bound is None else bound[0]
    if gangs[key] not in {None, assignment.agent_id}:
        raise PistageError(Code.CONFLICT, f"the run's networks and volumes are on agent {gangs[key]}")


def _refuse_unless_run_may_begin(db: sqlite3.Connection, task: _TaskRow) -> None:
    group = task.concurrency
    if group is not None and db.execute(_IN_GROUP, (group,)).fetchone()[0] >= task.concurrency_limit:
        message = f"{task.concurrency_limit} runs of the concurrency group {stable_repr(group)} are running"
        raise PistageError(Code.CONFLICT, message)
    queue_row = db.execute("SELECT run_limit FROM queue WHERE name = ?", (task.queue,)).fetchone()
    if queue_row is None:  # a queue without settings has no limit
        return
    (run_limit,) = queue_row
    if run_limit is None:
        return
    project = task.project if are_projects_isolated(db) else None
    (running,) = db.execute(_IN_QUEUE, (task.queue, project, bool(task.is_counted_separately))).fetchone()
    if running >= run_limit:
        raise PistageError(Code.CONFLICT, f"{run_limit} runs of the queue {stable_repr(task.queue)} are running")

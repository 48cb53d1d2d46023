"""Queries for scheduling: the state that a new leader's scheduler starts from, and the list of queues."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator, Collection
from sqlite3 import Row

from pistage.core import demand as demands
from pistage.core import limits
from pistage.core.bounded_cache import memoized
from pistage.core.changes import (
    AgentChanged,
    AttemptEnded,
    AttemptPlaced,
    Change,
    QueueChanged,
    QueueScopeChanged,
    QueueSettings,
    RunActivated,
    RunParked,
    StorageUseChanged,
    TaskQueued,
    TaskUnqueued,
)
from pistage.core.machine.access.project_isolation import ARE_PROJECTS_ISOLATED
from pistage.core.machine.cluster.agents import AGENTS, agent_in
from pistage.core.machine.runs.project_quotas import PROJECTS, project_in
from pistage.core.machine.runs.queued_tasks import TRIED_ON, WAITING, waiting_task
from pistage.core.machine.runs.task_slots import SLOT, slot_in
from pistage.core.machine.runs.untrusted import STARTED_RUNS
from pistage.core.model import State
from pistage.errors import PistageError
from pistage.master.state.database import Snapshot

log = logging.getLogger(__name__)

_READ_AT_ONCE = 1_000  # rows per query; other tasks can run between queries


async def changes(snapshot: Snapshot) -> AsyncIterator[list[Change]]:
    """Load the current queues, projects, agents, runs and tasks for a new leader's scheduler.

    They are yielded as batches of `Change` events, from which the scheduler builds its in-memory state.
    """
    queues = await snapshot.rows("SELECT name, priority, run_limit, placing FROM queue ORDER BY name")
    yield [
        QueueChanged(QueueSettings(name=name, priority=priority, limit=run_limit, placing=placing))
        for name, priority, run_limit, placing in queues
    ]
    yield [QueueScopeChanged(is_by_project=bool(await snapshot.value(f"SELECT {ARE_PROJECTS_ISOLATED}")))]
    yield [project_in(tuple(row)) for row in await snapshot.rows(f"{PROJECTS} ORDER BY name")]
    yield [
        StorageUseChanged(project, stored_bytes, untrusted_bytes)
        for project, stored_bytes, untrusted_bytes in await snapshot.rows(_STORED)
    ]
    agents = [_agent(row) for row in await snapshot.rows(f"{AGENTS} ORDER BY id")]
    yield [agent for agent in agents if agent]
    running = await snapshot.rows(f"{STARTED_RUNS} WHERE state = 'running' ORDER BY id")
    yield [RunActivated(*row) for row in running]
    # A "parked" run has started, but now only waits.
    yield [RunParked(*row) for row in await snapshot.rows("SELECT id FROM run WHERE state = 'running' AND is_parked")]
    yield _as_begun_and_ended(await snapshot.rows(_GANG_ATTEMPTS))
    yield [_attempt_begun(row) for row in await snapshot.rows(_LIVE_ATTEMPTS)]
    run_id = ""  # with `position`, the last task read so far; these values sort before every task
    position = -1
    while rows := await snapshot.rows(_QUEUED_TASKS, (run_id, position, _READ_AT_ONCE)):
        run_id = rows[-1]["run_id"]
        position = rows[-1]["position"]
        yield [await _task_queued(snapshot, row) for row in rows]


def _as_begun_and_ended(attempts: list[Row]) -> list[Change]:
    """Replay attempts so that the scheduler learns which agent has their volumes, but reserves no resources.

    An attempt that is still running is begun again afterwards, with the other live attempts.
    """
    replayed: list[Change] = []
    for row in attempts:
        replayed += [_attempt_begun(row), AttemptEnded(row["id"])]
    return replayed


async def _task_queued(snapshot: Snapshot, row: Row) -> TaskQueued:
    """Return the event for a row of `_QUEUED_TASKS`. It includes the agents on which the task was already tried."""
    tried_on = await snapshot.rows(TRIED_ON, (row["run_id"], row["position"])) if row["attempts"] else []
    return TaskQueued(waiting_task(tuple(row), (agent_id for (agent_id,) in tried_on)))


# The bytes that each project stores, and the part of them that belongs to untrusted runs.
_STORED = """
SELECT project, whole.stored_bytes, COALESCE(part.stored_bytes, 0)
FROM project_stored AS whole LEFT JOIN untrusted_stored AS part USING (project) ORDER BY project
"""
_QUEUED_TASKS = f"""{WAITING}
WHERE task.state = 'queued' AND (task.run_id, task.position) > (?, ?)
ORDER BY task.run_id, task.position LIMIT ?
"""
# `slot` describes the attempt's place in its task's concurrency group, if it has one. The two queries below sort by
# `attempt.fence`, the Raft log index at which the attempt was assigned.
_ATTEMPTS = f"""
SELECT attempt.id, attempt.agent_id, attempt.run_id, attempt.position, run.owner, run.project, task.gang,
  task.cpus_milli, task.memory_bytes, task.gpus, task.has_volumes, {SLOT} AS slot
FROM attempt JOIN run ON run.id = attempt.run_id
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
"""
# An agent is never removed while it has live attempts. So the test of `agent_id` excludes nothing, and is there only to
# let the query use an index.
_LIVE_ATTEMPTS = f"""{_ATTEMPTS}
WHERE attempt.agent_id IN (SELECT id FROM agent) AND attempt.state IN ('queued', 'running')
ORDER BY attempt.fence, attempt.id
"""
# Selects the attempts, finished or not, that have left networks or volumes on their agents: those of tasks with
# volumes, and those of a "gang", which is a group of tasks that must run on the same agent. They are in the order of
# their assignment, so a gang's latest attempt decides its agent. An attempt that the agent returned before it started
# does not count.
_GANG_ATTEMPTS = f"""{_ATTEMPTS}
WHERE run.state = 'running' AND (task.gang IS NOT NULL OR task.has_volumes) AND attempt.is_returned IS NULL
ORDER BY attempt.fence, attempt.id
"""


def schedulable(change: Change) -> Change:
    """Filter a state change, so that the scheduler never gets a task with unparsable agent requirements.

    If `change` queues such a task, return a change that removes the task from the queue. Return any other change as is.
    """
    if isinstance(change, TaskQueued) and not _can_be_read(change.task.demand):
        return TaskUnqueued(run_id=change.task.run_id, position=change.task.position)
    return change


@memoized(4 * limits.MIB)
def _can_be_read(demand: str) -> bool:
    try:
        demands.from_json(demand)
    except PistageError as error:  # one unreadable row must not block the other tasks
        log.error("a task cannot be scheduled: %s", error)
        return False
    return True


def _attempt_begun(row: Row) -> AttemptPlaced:
    return AttemptPlaced(
        attempt_id=row["id"],
        agent_id=row["agent_id"],
        run_id=row["run_id"],
        position=row["position"],
        owner=row["owner"],
        gang=row["gang"],
        cpus_milli=row["cpus_milli"],
        memory_bytes=row["memory_bytes"],
        gpus=row["gpus"],
        project=row["project"],
        has_volumes=bool(row["has_volumes"]),
        slot=slot_in(row["slot"]),
    )


def _agent(row: Row) -> AgentChanged | None:
    try:
        return agent_in(tuple(row))
    except PistageError as error:  # one unreadable row must not block the other agents
        log.error("an agent's record cannot be read, so it will get no tasks: %s", error)
        return None


async def queues(
    snapshot: Snapshot, projects: Collection[str] | None = None
) -> list[tuple[QueueSettings, bool, int, int]]:
    """Return each queue that is configured or has unfinished runs, ordered by name.

    Each tuple holds the queue's settings, whether they were configured explicitly, and the numbers of running and
    waiting runs. If `projects` is given, only the runs of those projects are counted.
    """
    settings = {
        row["name"]: QueueSettings(
            name=row["name"], priority=row["priority"], limit=row["run_limit"], placing=row["placing"]
        )
        for row in await snapshot.rows("SELECT name, priority, run_limit, placing FROM queue")
    }
    running = Counter[str]()
    waiting = Counter[str]()
    for row in await snapshot.rows(_LIVE_IN_QUEUES):
        if projects is None or row["project"] in projects:
            counts = running if row["state"] == State.RUNNING else waiting
            counts[row["queue"]] += row["count"]
    return [
        (settings.get(name) or QueueSettings(name=name), name in settings, running[name], waiting[name])
        for name in sorted({*settings, *running, *waiting})
    ]


async def closed_queues(snapshot: Snapshot) -> set[str]:
    """Return the names of the queues that untrusted runs may not use."""
    sql = "SELECT name FROM queue WHERE NOT allows_untrusted AND name != 'default'"
    return {name for (name,) in await snapshot.rows(sql)}


_LIVE_IN_QUEUES = "SELECT queue, project, state, count FROM run_count WHERE state IN ('pending', 'queued', 'running')"

"""Queries that the leader uses to manage the attempts assigned to agents.

An attempt is one try at running a task. Its `fence` (fencing token) identifies its assignment to an agent. A task is
identified by its run and its `position`. For a matrix job, `leg_of` is the position of its matrix.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core.machine.runs.cancellation import CANCEL_REASON
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.strictness import strict_sql
from pistage.core.model import State
from pistage.core.reason_sentences import sentence_of
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.value import Frozen
from pistage.wire.git import CheckoutRequest
from pistage.wire.orphans import WorkOwner
from pistage.wire.secrets import RegistryLoginRequest, SecretsRequest


class LiveAttempt(Frozen, kw_only=False):
    """An unfinished attempt that is assigned to an agent."""

    attempt_id: str
    run_id: str
    fence: int
    is_accepted: bool  # the agent has accepted it, which changes its state from `queued` to `running`
    cancel_reason: str | None
    cleanup_until: int | None  # deadline for cleanup work; None if there is no limit

    def cancel(self, now: int) -> wire.Cancel | None:
        """Return the message that orders the agent to cancel this attempt, or None if no cancellation was requested."""
        if self.cancel_reason is None:
            return None
        return cancellation(self.attempt_id, self.cancel_reason, self.cleanup_until, now)


def cancellation(attempt_id: str, reason: str, cleanup_until: int | None, now: int) -> wire.Cancel:
    """Build the message that cancels an attempt. `cleanup_until` and `now` are in milliseconds UTC."""
    if cleanup_until is None:
        return wire.Cancel(attempt_id=attempt_id, reason=sentence_of(reason))
    return wire.Cancel(
        attempt_id=attempt_id, reason=sentence_of(reason), cleanup_s=max(0.0, (cleanup_until - now) / 1000)
    )


async def live_attempts(snapshot: Snapshot, agent_id: str) -> list[LiveAttempt]:
    """Return the attempts that an agent should be executing, oldest first."""
    rows = await snapshot.rows(
        f"SELECT attempt.id, attempt.run_id, attempt.fence, attempt.state = 'running', {CANCEL_REASON},"
        " task.cleanup_until"
        " FROM attempt JOIN run ON run.id = attempt.run_id"
        " JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position"
        " WHERE attempt.agent_id = ? AND attempt.state IN ('queued', 'running') ORDER BY attempt.id",
        (agent_id,),
    )
    return [
        LiveAttempt(attempt_id, run_id, fence, bool(is_running), cancel_reason, cleanup_until)
        for attempt_id, run_id, fence, is_running, cancel_reason, cleanup_until in rows
    ]


async def live_runs(snapshot: Snapshot, agent_id: str) -> list[str]:
    """Return the ids of the unfinished runs in which an agent has had an attempt.

    The agent may still have volumes that belong to these runs.
    """
    # The unary + stops SQLite from using the agent index, which would scan all of this agent's attempts for each run.
    rows = await snapshot.rows(
        "SELECT run.id FROM run WHERE run.state IN ('pending', 'queued', 'running') AND EXISTS"
        " (SELECT 1 FROM attempt WHERE attempt.run_id = run.id AND +attempt.agent_id = ?) ORDER BY run.id",
        (agent_id,),
    )
    return [run_id for (run_id,) in rows]


async def is_orphaned(snapshot: Snapshot, owner: WorkOwner) -> bool:
    """Return whether leftover containers, networks or volumes are orphaned, so that they can be removed.

    `owner` names the agent and the attempt or run that created these resources. The resources are orphaned if that
    attempt or run has finished and that agent is not up to remove them.
    """
    return bool(await snapshot.value(_IS_ORPHANED, (owner.agent_id, owner.attempt_id, owner.run_id)))


# ?1 is the agent's id, ?2 the attempt's and ?3 the run's. Resources are orphaned if all three lines hold:
# - The agent is not up.
# - The attempt is not queued or running.
# - If the resources belong to the whole run, which ?2 shows by being '', the run has finished.
_IS_ORPHANED: Final = """
SELECT NOT EXISTS (SELECT 1 FROM agent WHERE id = ?1 AND state = 'up')
  AND NOT EXISTS (SELECT 1 FROM attempt WHERE id = ?2 AND state IN ('queued', 'running'))
  AND NOT EXISTS (SELECT 1 FROM run WHERE ?2 = '' AND id = ?3 AND state IN ('pending', 'queued', 'running'))
"""


async def run_of_attempt(snapshot: Snapshot, attempt_id: str, agent_id: str, *, is_live: bool = False) -> str | None:
    """Return the id of an attempt's run, or None if the attempt is not assigned to the agent `agent_id`.

    With `is_live`, also return None if the attempt has finished.
    """
    live = " AND state IN ('queued', 'running')" if is_live else ""
    sql = f"SELECT run_id FROM attempt WHERE id = ? AND agent_id = ?{live}"
    run_id = await snapshot.value(sql, (attempt_id, agent_id))
    return None if run_id is None else str(run_id)


async def attempts_to_evict(snapshot: Snapshot, now: int, accept_ms: int) -> list[tuple[str, str, bool]]:
    """Return the attempts that must be taken away from their agents, as (attempt id, agent id, is_unaccepted).

    `is_unaccepted` gives the reason. True means that the agent failed to accept the attempt within `accept_ms`. False
    means that the agent is being drained and the deadline for draining has passed.
    """
    evictions = []
    assigned_by = now - accept_ms  # an attempt that was assigned by this time should have been accepted
    for attempt_id, agent_id, drain_until in await snapshot.rows(_TO_EVICT, (now, assigned_by)):
        is_drain_overdue = drain_until is not None and drain_until <= now
        is_unaccepted = not is_drain_overdue  # the query selects attempts for no other reason
        evictions.append((attempt_id, agent_id, is_unaccepted))
    return evictions


async def overdue_cleanups(snapshot: Snapshot, now: int) -> list[str]:
    """Return the ids of cancelled runs whose time for cleanup has expired while a cleanup task is still running or
    waiting.
    """
    return [run_id for (run_id,) in await snapshot.rows(_OVERDUE_CLEANUPS, (now,))]


# A task with a cleanup deadline but no cancel reason of its own is a cleanup task of a cancelled run.
_OVERDUE_CLEANUPS = """
SELECT DISTINCT run_id FROM task INDEXED BY task_cleaning
WHERE cleanup_until <= ? AND cancel_reason IS NULL AND finished_at IS NULL ORDER BY run_id
"""
# Selects an unfinished attempt in two cases: its agent's drain deadline is at or before the first parameter, or it was
# assigned at or before the second and is still not accepted. `CROSS JOIN` makes SQLite loop over the agents first.
_TO_EVICT = """
SELECT attempt.id, attempt.agent_id, agent.drain_until
FROM agent CROSS JOIN attempt INDEXED BY attempt_by_agent ON attempt.agent_id = agent.id
WHERE agent.state = 'up' AND attempt.state IN ('queued', 'running')
  AND (agent.drain_until <= ?
    OR attempt.state = 'queued' AND attempt.assigned_at <= ?)
ORDER BY attempt.id
"""


async def held_by(snapshot: Snapshot, agent_id: str) -> list[Row]:
    """Return the id, fencing token, run id and task name of each unfinished attempt on an agent, newest first."""
    return await snapshot.rows(_HELD, (agent_id,))


async def requesting_attempt(
    snapshot: Snapshot, request: SecretsRequest | RegistryLoginRequest | CheckoutRequest, agent_id: str | None
) -> Row:
    """Return the attempt for which an agent requests a secret, with its run, task and agent.

    Raise PistageError `stale_fence` unless the attempt is unfinished and assigned to that agent. If `agent_id` is None,
    the attempt may belong to any agent.
    """
    parameters = (
        request.attempt_id,  # ?1
        request.fence,  # ?2
        request.incarnation,  # ?3
        agent_id,  # ?4
    )
    row = await snapshot.row(_ASKING, parameters)
    if row is None or State(row["state"]).is_terminal:
        raise PistageError(Code.STALE_FENCE, "this attempt has ended, as far as the masters know")
    return row


async def is_unfinished(snapshot: Snapshot, attempt_id: str) -> bool:
    """Return whether an attempt is queued or running."""
    sql = "SELECT 1 FROM attempt WHERE id = ? AND state IN ('queued', 'running')"
    return await snapshot.row(sql, (attempt_id,)) is not None


async def unplaced_task(snapshot: Snapshot, run_id: str, position: int) -> Row:
    """Load the details of a task that is not yet assigned to an agent, together with its run's details.

    The row has the same task and run columns as the row that `requesting_attempt` returns for an assigned task.
    """
    [row] = await snapshot.rows(_UNPLACED, (run_id, position))
    return row


async def runtime_values_of_jobs(snapshot: Snapshot, run_id: str, position: int) -> list[str]:
    """Return the distinct values of runtime expressions, as JSON, among the pending jobs of a matrix."""
    return [late for (late,) in await snapshot.rows(f"SELECT DISTINCT late {_OF_JOBS}", (run_id, position))]


async def plans_of_jobs(snapshot: Snapshot, run_id: str, position: int) -> list[Row]:
    """Return the plan (`spec`) and the values of runtime expressions (`late`) of each pending job of a matrix.

    This is for a matrix with variants, whose jobs have plans of their own.
    """
    return await snapshot.rows(f"SELECT spec, late {_OF_JOBS}", (run_id, position))


# The end of a query for the pending jobs of a matrix. The parameters are the run's id and the matrix's position.
_OF_JOBS: Final = """
FROM task JOIN task_values USING (run_id, position)
WHERE run_id = ? AND leg_of = ? AND state = 'pending' ORDER BY late
"""
_HELD: Final = """
SELECT attempt.id, attempt.fence, attempt.run_id, task.name FROM attempt
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
WHERE attempt.agent_id = ? AND attempt.state IN ('queued', 'running') ORDER BY attempt.fence DESC, attempt.id
"""
# The task and run columns that `_UNPLACED` and `_ASKING` share.
# - `has_repository` is false if the run has no repository, or if that was removed.
# - `standing` tells whether the repository's URL still leads to the same repository: same, unconfirmed or replaced.
# - `is_rollback` tells whether the task's deployment is a rollback. A matrix job uses the deployment of its matrix.
# - `git` is the JSON of the Git details in the run's plan, or NULL if the run has no repository.
# - `spec` is the task as JSON.
# - `late` is the JSON of the values of the task's runtime expressions.
_OF_TASK: Final = f"""
run.id AS run_id, run.name, run.number, run.project, run.is_untrusted, task.name AS task_name, run.debugged,
  task.position, task.cleanup_until, {strict_sql("run.project")} AS is_strict,
  run.repository_id, run.repository, run.git_ref AS ref, run.git_commit AS "commit",
  EXISTS (SELECT 1 FROM repository WHERE id = run.repository_id) AS has_repository,
  (SELECT standing FROM repository WHERE id = run.repository_id) AS standing,
  EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id AND position = COALESCE(task.leg_of, task.position)
          AND is_rollback) AS is_rollback,
  IIF(run.repository_id IS NULL, NULL, json_extract(run.plan, '$.git')) AS git,
  {SPEC} AS spec,
  (SELECT late FROM task_values WHERE run_id = task.run_id AND position = task.position) AS late
"""
_UNPLACED: Final = f"SELECT {_OF_TASK} FROM task JOIN run ON run.id = task.run_id WHERE run.id = ? AND position = ?"
# ?1 is the attempt's id, ?2 its fencing token, ?3 the agent's incarnation, and ?4 the agent's id or NULL for any agent.
# `asker` returns ?4 unchanged, so that later checks know whether the agent used a credential of its own.
# `granted` has the labels that the agent's join token granted, or is NULL if it has no credential from a join token.
_ASKING: Final = f"""
SELECT attempt.state, agent.info, agent.name AS agent_name, attempt.id AS attempt_id, ?4 AS asker,
  (SELECT labels FROM agent_credential WHERE agent_id = agent.id AND revoked_at IS NULL) AS granted, {_OF_TASK}
FROM attempt JOIN run ON run.id = attempt.run_id JOIN agent ON agent.id = attempt.agent_id
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
WHERE attempt.id = ?1 AND attempt.fence = ?2 AND agent.incarnation = ?3 AND agent.id = COALESCE(?4, agent.id)
"""

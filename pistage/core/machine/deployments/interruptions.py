"""Protects running deployments from automatic cancellation and from the removal of their agent.

A task is identified by its position in its run. A deployment and its tests refer to tasks of the plan. The jobs of a
matrix are added later and have positions of their own, so a job's `leg_of` column holds the position of its matrix.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from pistage.core.approvals import ApprovalState
from pistage.core.commands import versions
from pistage.core.machine import deployment_tests, environment_scopes
from pistage.core.machine.deployments.conditions import WAITING
from pistage.core.machine.meta import COMMAND_VERSION
from pistage.core.machine.outcome import Transaction
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: Selects the deployments of the run ?1 that are being tested, or are running and have had an attempt. For a matrix, an
#: attempt of any of its jobs counts.
_DEPLOYING: Final = f"""
SELECT position, tests FROM deployment WHERE run_id = ?1
AND ({deployment_tests.IS_BEING_TESTED} OR state = 'running'
  AND EXISTS (SELECT 1 FROM task WHERE run_id = ?1 AND deployment.position IN (position, leg_of) AND attempts > 0))
"""
#: Selects each `_UnfinishedTask` of a run. `instr` tests whether the task's JSON requires an approval. For older
#: masters, such a task counts as lacking its approval even after it got one.
_UNFINISHED_TASKS: Final = f"""
SELECT position, COALESCE(leg_of, position), instr(spec, '"approval":{{') AND NOT EXISTS (
  SELECT 1 FROM approval WHERE (approval.run_id, approval.position) = (task.run_id, task.position)
  AND approval.state = '{ApprovalState.APPROVED}' AND {COMMAND_VERSION} >= {versions.TEST_WAITS_SINCE})
FROM task WHERE run_id = ? AND finished_at IS NULL ORDER BY position
"""
#: The unary `+` keeps SQLite from choosing an index on `state`.
_IS_ROLLING_BACK: Final = f"""
SELECT 1 FROM deployment WHERE run_id = ? AND is_rollback AND (+state IN {WAITING} OR +state IN ('planned', 'running'))
"""
_ON_AGENT: Final = """
SELECT environment FROM attempt JOIN task USING (run_id, position)
JOIN deployment ON deployment.run_id = task.run_id AND deployment.position = COALESCE(task.leg_of, task.position)
WHERE attempt.id IN (SELECT value FROM json_each(?)) ORDER BY deployment.id LIMIT 1
"""


def uninterruptible_tasks(tx: Transaction, run_id: str) -> set[int]:
    """Return the positions of the tasks that only a person may cancel.

    In a rollback, these are all unfinished tasks. In any other run, they are the running deployments and their tests.
    A test that still lacks its approval is not protected.
    """
    if not environment_scopes.is_scoped(tx.db):
        return set()
    deployments = tx.db.execute(_DEPLOYING, (run_id,)).fetchall()
    is_rollback = tx.db.execute(_IS_ROLLING_BACK, (run_id,)).fetchone() is not None
    if not deployments and not is_rollback:
        return set()
    tasks = [_UnfinishedTask(*row) for row in tx.db.execute(_UNFINISHED_TASKS, (run_id,)).fetchall()]
    if is_rollback:
        return {task.position for task in tasks}

    unapproved = {task.position for task in tasks if task.lacks_approval}
    protected: set[int] = set()  # positions in the plan
    for position, tests in deployments:
        protected.add(position)
        protected |= _positions_in(tests) - unapproved
    return {task.position for task in tasks if task.position_in_plan in protected}


def refuse_to_abandon(tx: Transaction, agent: str, attempt_ids: list[str]) -> None:
    """Reject the removal of an agent, with PistageError `conflict`, if the agent is running a deployment.

    `attempt_ids` lists the agent's running attempts. A removed agent keeps running its tasks until its lease expires,
    so the deployment could continue.
    """
    row = tx.db.execute(_ON_AGENT, (json.dumps(attempt_ids),)).fetchone()
    if row is not None:
        hint = "cancel that task, or stop the agent and wait until it is lost; then remove the agent"
        (environment,) = row
        raise PistageError(
            Code.CONFLICT, f"agent {agent} may still be deploying to {stable_repr(environment)}", hint=hint
        )


class _UnfinishedTask(NamedTuple):
    position: int
    position_in_plan: int  # for a matrix job, the position of its matrix
    lacks_approval: bool


def _positions_in(tests: str | None) -> set[int]:
    """Parse the column `deployment.tests`, which is NULL or looks like ",3,4,"."""
    return {int(number) for number in (tests or "").split(",") if number}

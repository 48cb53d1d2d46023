"""Handles the loss of volumes that finished tasks have mounted.

Tasks that share volumes form a "gang", which runs on one agent. The gang's unfinished tasks are marked in
`task.volume_loss`. Each fails when it would start. The exception is a cleanup task, which has `when: failure` or
`when: always` and does not deploy: it runs without the volumes.

Before command version `VOLUME_CHECKS_SINCE`, tasks are not marked, and fail at once. That behavior must stay, because
a released command never changes its meaning.
"""

from __future__ import annotations

from typing import Final

from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.placement.colocation import COLOCATION_AGENT, FATAL_VOLUME_LOSS
from pistage.core.machine.runs import states
from pistage.core.model import State
from pistage.core.reasons import Reason, ReasonCode

# In `_ON_AGENT`, ?1 is the agent's id, and ?2 is false for the old behavior (see `_marks_tasks`).

# SQL condition: a finished `task` has used its volumes. It has if it succeeded, or if one of its steps has started.
# The old behavior counts only the first case.
_HAS_USED_VOLUMES: Final = """(task.state = 'succeeded'
    OR ?2 AND EXISTS (SELECT 1 FROM step WHERE attempt_id = task.attempt_id AND started_at IS NOT NULL))"""
# Selects the gangs that have used volumes on an agent:
# 1. The inner query finds the gangs in which a finished task has used its volumes. CROSS JOIN fixes the join order, so
#    that only running runs are read.
# 2. The outer query keeps the gangs on this agent. `COLOCATION_AGENT` is the agent on which the gang of `task` runs,
#    which is why the inner query has that alias.
_ON_AGENT: Final = f"""
SELECT run_id, gang FROM (
  SELECT DISTINCT task.run_id, task.gang FROM run CROSS JOIN task ON task.run_id = run.id
  WHERE run.state = 'running' AND has_volumes AND task.finished_at IS NOT NULL AND attempt_id IS NOT NULL
  AND {_HAS_USED_VOLUMES}) AS task
WHERE ?1 = {COLOCATION_AGENT} ORDER BY run_id, gang
"""
_MARK: Final = """
UPDATE task SET volume_loss = ? WHERE run_id = ? AND gang = ? AND has_volumes AND finished_at IS NULL
"""
# SQL condition: a waiting `task` fails at once. Both of these must hold:
# - It is marked, and is not a cleanup task. `FATAL_VOLUME_LOSS` is NULL otherwise.
# - It is queued, or is a matrix job (`leg_of`). Other pending tasks fail only once their dependencies have finished,
#   so that no cleanup task starts too early.
_FAILS_AT_ONCE: Final = f"{FATAL_VOLUME_LOSS} IS NOT NULL AND (state = 'queued' OR leg_of IS NOT NULL)"
# SQL condition: `task` is a matrix (`legs_max`) whose jobs already exist (`late_state`). The old behavior fails every
# waiting task except such a matrix.
_IS_EXPANDED_MATRIX: Final = "(legs_max IS NOT NULL AND late_state IS 'known')"
# Selects the waiting tasks with volumes that must fail. The parameters are the run's id, and false for the old
# behavior.
_TO_FAIL: Final = f"""
SELECT position, name, state, gang FROM task
WHERE run_id = ? AND has_volumes AND state IN ('pending', 'queued') AND IIF(?,
  {_FAILS_AT_ONCE},
  NOT {_IS_EXPANDED_MATRIX})
ORDER BY position
"""


def lose_with_agent(tx: Transaction, agent_id: str, cause: Reason) -> None:
    """Give up the volumes on an agent that has no unfinished attempts."""
    gangs: dict[str, list[str]] = {}
    for run_id, gang in tx.db.execute(_ON_AGENT, (agent_id, _marks_tasks(tx))).fetchall():
        gangs.setdefault(run_id, []).append(gang)
    why = ReasonCode.VOLUMES_LOST.of(agent_id=agent_id, cause=cause)
    changed_runs = []
    for run_id, gangs_of_run in gangs.items():
        if lose(tx, run_id, gangs_of_run, why):
            changed_runs.append(run_id)
    for run_id in changed_runs:
        states.settle(tx, run_id)


def lose(tx: Transaction, run_id: str, gangs: list[str], why: Reason) -> bool:
    """Give up the volumes of some gangs of a run.

    Return whether the caller must call `states.settle`, which passes the change on to dependent tasks and to the run.
    """
    marks_tasks = _marks_tasks(tx)
    if marks_tasks:
        tx.db.executemany(_MARK, [(why.dump(), run_id, gang) for gang in gangs])
    rows = tx.db.execute(_TO_FAIL, (run_id, marks_tasks))
    failing = [(position, name, state) for position, name, state, gang in rows if gang in gangs]
    for position, name, state in failing:
        states.end_task(tx, TaskKey(run_id, position, name), State(state), State.FAILED, why)
    return marks_tasks or bool(failing)


def _marks_tasks(tx: Transaction) -> bool:
    """Return whether a loss is recorded in `task.volume_loss`, instead of failing all affected tasks at once."""
    return command_version(tx.db) >= versions.VOLUME_CHECKS_SINCE

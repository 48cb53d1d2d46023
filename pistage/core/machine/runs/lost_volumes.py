"""Handles the loss of volumes that finished tasks have mounted.

Tasks that share volumes form a "gang", which runs on one agent. The gang's unfinished tasks are marked in
`task.volume_loss`. Each fails when it would start, except cleanup tasks.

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

# Selects the gangs of running runs that have used volumes on an agent. ?1 is the agent's id, and ?2 is the result of
# `_marks_tasks`. A gang has used its volumes if one of its finished tasks has succeeded. If ?2 is true, it is enough
# that a step of such a task has started. `COLOCATION_AGENT` is the agent on which the gang runs. CROSS JOIN fixes the
# join order, so that only running runs are read.
_ON_AGENT: Final = f"""
SELECT run_id, gang FROM (
  SELECT DISTINCT task.run_id, task.gang FROM run CROSS JOIN task ON task.run_id = run.id
  WHERE run.state = 'running' AND has_volumes AND task.finished_at IS NOT NULL AND attempt_id IS NOT NULL
  AND (task.state = 'succeeded'
    OR ?2 AND EXISTS (SELECT 1 FROM step WHERE attempt_id = task.attempt_id AND started_at IS NOT NULL))) AS task
WHERE ?1 = {COLOCATION_AGENT} ORDER BY run_id, gang
"""
_MARK: Final = """
UPDATE task SET volume_loss = ? WHERE run_id = ? AND gang = ? AND has_volumes AND finished_at IS NULL
"""
# Selects the waiting tasks with volumes that fail at once. The parameters are the run's id and the result of
# `_marks_tasks`, which chooses the branch of IIF:
# - If true: the tasks for which the loss is fatal, provided that they are queued or are matrix jobs (`leg_of`). Other
#   pending tasks fail only once their dependencies have finished, so that no cleanup task starts too early.
# - If false (the old behavior): all of them, except a matrix (`legs_max`) whose jobs already exist (`late_state`).
_TO_FAIL: Final = f"""
SELECT position, name, state, gang FROM task
WHERE run_id = ? AND has_volumes AND state IN ('pending', 'queued') AND IIF(?,
  {FATAL_VOLUME_LOSS} IS NOT NULL AND (state = 'queued' OR leg_of IS NOT NULL),
  NOT (legs_max IS NOT NULL AND late_state IS 'known'))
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
    """Give up the volumes of groups of co-located tasks. Return whether the caller must call `settle`."""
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

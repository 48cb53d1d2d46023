"""Ties the tests of a deployment to that deployment, so that they cannot pass against a later one.

While a test is queued or running, its deployment keeps the environment's lock. A test that waits for something else,
such as an approval, does not block the environment. It is superseded when the next deployment takes the lock.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core import codec
from pistage.core.machine.environment_scopes import HERE, EnvironmentKey, is_scoped
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.deployment_tests import tests_of
from pistage.core.plans.plan import When

#: SQL condition: `task` tests `deployment`. A matrix job counts as its matrix.
IS_TEST: Final = """
task.run_id = deployment.run_id
AND COALESCE(task.leg_of, task.position) IN (SELECT value FROM json_each(deployment.tests))
"""
#: SQL expression: whether the tests of `deployment` hold the lock. The tests of a run that has not started do not,
#: because that run may be waiting for the run that wants the lock.
IS_BEING_TESTED: Final = f"""
(deployment.tests IS NOT NULL AND EXISTS (
  SELECT 1 FROM run AS tester JOIN task ON task.run_id = tester.id
  WHERE tester.id = deployment.run_id AND tester.state = 'running' AND {IS_TEST}
  AND (task.state IN ('queued', 'running') OR task.state = 'pending' AND 'due' IN (late_state, reuse_state))))
"""
_TASKS: Final = """
SELECT name, position, needs, run_when, environment IS NOT NULL FROM task LEFT JOIN deployment USING (run_id, position)
WHERE run_id = ? AND leg_of IS NULL
"""
_UNFINISHED: Final = f"""
SELECT task.run_id, task.position, task.name FROM deployment JOIN task ON {IS_TEST}
WHERE {{}} AND tests IS NOT NULL AND leg_of IS NULL AND task.finished_at IS NULL ORDER BY task.run_id, task.position
"""


def record(tx: Transaction, key: TaskKey) -> str | None:
    """Store which tasks test a deployment that is in its environment. Return their positions as JSON, if any."""
    if not is_scoped(tx.db):
        return None
    rows = tx.db.execute(_TASKS, (key.run_id,)).fetchall()
    needs = {name: json.loads(text) for name, _, text, _, _ in rows}
    deployments = {name for name, *_, deploys in rows if deploys}
    tests = tests_of(key.name, needs, deployments)
    # A final report or cleanup often needs all deployments of a run. It belongs to the last one.
    later = dependents_of(dependents_of([key.name], needs) & deployments, needs)
    tests -= {name for name, _, _, when, _ in rows if name in later and when != When.SUCCESS}
    text = codec.canonical_json(sorted(position for name, position, *_ in rows if name in tests)) if tests else None
    tx.db.execute("UPDATE deployment SET tests = ? WHERE run_id = ? AND position = ?", (text, *key.id))
    return text


def unfinished(tx: Transaction, key: TaskKey) -> list[TaskKey]:
    """Return the unfinished tests of a deployment."""
    sql = _UNFINISHED.format("deployment.run_id = ? AND deployment.position = ?")
    return [TaskKey(*row) for row in tx.db.execute(sql, key.id).fetchall()]


def take_unfinished(tx: Transaction, place: EnvironmentKey) -> dict[str, list[TaskKey]]:
    """Forget the tests of the earlier deployments to an environment, and return the unfinished ones by run id."""
    found: dict[str, list[TaskKey]] = {}
    for row in tx.db.execute(_UNFINISHED.format(HERE), place).fetchall():
        found.setdefault(row[0], []).append(TaskKey(*row))
    tx.db.execute(f"UPDATE deployment SET tests = NULL WHERE {HERE} AND tests IS NOT NULL", place)
    return found


def note_progress(tx: Transaction, run_id: str) -> None:
    """Wake the leader if a change in a run may have released a lock that its tests held."""
    if tx.db.execute("SELECT 1 FROM deployment WHERE run_id = ? AND tests IS NOT NULL", (run_id,)).fetchone():
        tx.has_due_tasks = True


def superseded_text(environment: str, by: str) -> str:
    """Explain why a test was cancelled."""
    return f"superseded in {environment!r} by {by}, so this task cannot test its own deployment"

"""Ties the tests of a deployment to that deployment, so that they cannot pass against a later one.

A deployment's "tests" are the tasks that need it, directly or indirectly, up to the next deployment. In the chain
staging -> smoke -> production -> announce, the only test of `staging` is `smoke`.

Each environment has a lock, which one deployment holds at a time. A test that has begun keeps that lock for its
deployment, even while the test is idle because of its key `wait`. A test that has not begun, because it waits for a
person or for another task, does not keep the lock. Such a test is superseded when the next deployment takes the lock.

The column `deployment.tests` stores the positions of the tests between commas, as in ",3,4,". It is NULL if there are
none, or once the deployment has been replaced.

A deployment is "kept" if its run does not repeat it, because a retry has carried over its result or because `paths` has
skipped it. Its tests may still run, against what an earlier run has deployed.

A task is identified by `key.id`, the pair (run id, position). Its column `leg_of` has the position of its matrix, and
`call_of` that of the task which called its pipeline. Each is NULL if there is none.

Tests are stored only if `is_scoped`, which means that all masters support the rules of environments.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from pistage.core.commands import versions
from pistage.core.machine.environment_scopes import HERE, EnvironmentKey, is_scoped
from pistage.core.machine.meta import COMMAND_VERSION
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.plans.calls import tasks_within
from pistage.core.plans.dependents import all_needs_of, dependents_of
from pistage.core.plans.deployment_tests import tests_of
from pistage.core.plans.plan import When
from pistage.core.repositories.environments import DeploymentState
from pistage.core.values.stable_unicode import stable_repr

#: The reason for cancelling a test of a new run, if the run does not repeat the deployment.
ALREADY_REPLACED: Final = "superseded: the deployment that this task tests has been replaced; start a new run"
#: SQL condition: `task` tests `deployment`. A matrix job counts as its matrix.
IS_TEST: Final = """
task.run_id = deployment.run_id AND instr(deployment.tests, ',' || COALESCE(task.leg_of, task.position) || ',')
"""
# The next four fragments are parts of `IS_BEING_TESTED`. There, `task` is a test, and `tester` is its run.
#: `task` has begun its `wait`. The version check makes this false until all masters let such a test keep the lock.
_IS_IN_WAIT: Final = f"""
task.state = 'pending' AND task.wait_until IS NOT NULL AND {COMMAND_VERSION} >= {versions.TEST_WAITS_SINCE}
"""
#: `task` is "due": it waits only for the leader to evaluate its expressions or its reuse key.
_IS_DUE: Final = "'due' IN (late_state, reuse_state)"
#: `task` belongs to a called pipeline, and its run has a due call: a task with a `call_kind`. That need not be the call
#: that added `task`.
_HAS_DUE_CALL: Final = """
task.call_of IS NOT NULL AND EXISTS (SELECT 1 FROM task AS call INDEXED BY task_due
  WHERE call.run_id = tester.id AND late_state = 'due' AND call.state = 'pending' AND call.call_kind NOT NULL)
"""
#: `task` is "active": either it is queued or running, or it is pending and the leader is about to evaluate it or a
#: call. `AND` binds more tightly than `OR`, here and below.
_IS_ACTIVE: Final = f"""
(task.state IN ('queued', 'running') OR task.state = 'pending' AND ({_IS_DUE} OR {_HAS_DUE_CALL}))
"""
#: SQL expression: whether a test of `deployment` holds the lock. In an unfinished run, a test does so in two cases:
#: 1. The test is in a `wait`. This cannot block the environment forever, because a `wait` has a deadline.
#: 2. The test is active, and its run is running. A run that has not started is excluded, because it may itself be
#:    waiting for the run that wants the lock.
IS_BEING_TESTED: Final = f"""
(deployment.tests IS NOT NULL AND EXISTS (
  SELECT 1 FROM run AS tester JOIN task ON task.run_id = tester.id
  WHERE tester.id = deployment.run_id AND tester.finished_at IS NULL
  AND ({_IS_IN_WAIT} OR tester.state = 'running' AND {_IS_ACTIVE})
  AND {IS_TEST}))
"""
#: Selects a `_Task` for each task of a run, without matrix jobs. `deployment.state` is NULL if it does not deploy.
_TASKS: Final = """
SELECT name, position, needs, run_when, deployment.state, task.finished_at IS NULL, call_of
FROM task LEFT JOIN deployment USING (run_id, position) WHERE run_id = ? AND leg_of IS NULL ORDER BY position
"""
#: Finds a deployment that a run relies on without repeating it. The unary `+` stops SQLite using an index on `state`.
_HAS_KEPT: Final = "SELECT 1 FROM deployment WHERE run_id = ? AND +state = 'kept'"
#: Selects the unfinished tests of some deployments. The caller replaces `{}` with the condition that selects these.
_UNFINISHED: Final = f"""
SELECT task.run_id, task.position, task.name FROM deployment JOIN task ON {IS_TEST}
WHERE {{}} AND tests IS NOT NULL AND leg_of IS NULL AND task.finished_at IS NULL ORDER BY task.run_id, task.position
"""


class _Task(NamedTuple):
    name: str
    position: int
    needs: str
    when: str
    deployment_state: str | None
    is_unfinished: bool
    call_of: int | None


def record(tx: Transaction, key: TaskKey) -> str | None:
    """Store which tasks test a deployment that has taken the lock. Return the stored text, if there are any."""
    if not is_scoped(tx.db):
        return None
    return _record(tx, key, *_load(tx, key.run_id))


def record_for_kept(tx: Transaction, run_id: str) -> list[TaskKey]:
    """Store the tests of the deployments that a new run relies on without repeating them.

    Return each of those deployments that has tests, and that an unfinished task still needs.
    """
    if not is_scoped(tx.db) or not tx.db.execute(_HAS_KEPT, (run_id,)).fetchone():
        return []
    tasks, needs = _load(tx, run_id)
    needed_by_unfinished = all_needs_of([one.name for one in tasks if one.is_unfinished], needs)
    keys = []
    for task in tasks:
        if task.deployment_state == DeploymentState.KEPT and task.name in needed_by_unfinished:
            key = TaskKey(run_id, task.position, task.name)
            if _record(tx, key, tasks, needs):
                keys.append(key)
    return keys


def _load(tx: Transaction, run_id: str) -> tuple[list[_Task], dict[str, list[str]]]:
    """Return a run's tasks without matrix jobs, and the names of the tasks that each one needs."""
    tasks = [_Task(*row) for row in tx.db.execute(_TASKS, (run_id,)).fetchall()]
    return tasks, {one.name: json.loads(one.needs) for one in tasks}


def _record(tx: Transaction, key: TaskKey, tasks: Sequence[_Task], needs: Mapping[str, Sequence[str]]) -> str | None:
    """Store the tests of the deploying task `key`, and return the new value of its column `tests`."""
    deploying_tasks = {one.name for one in tasks if one.deployment_state}
    name_at: dict[int | None, str] = {one.position: one.name for one in tasks}
    # Maps each task's name to the name of the task that called its pipeline, or to None.
    callers = {one.name: name_at.get(one.call_of) for one in tasks}
    tests = tests_of(key.name, needs, deploying_tasks, callers)
    # A "report" is a test that also runs after a failure. It has `when: always` or `when: failure`, or it belongs to a
    # pipeline that is called by a task with such a condition.
    runs_after_failure = {one.name for one in tasks if one.when != When.SUCCESS}
    reports = (runs_after_failure | tasks_within(runs_after_failure, callers)) & tests
    if reports:
        # A final report or cleanup often needs all deployments of a run. It counts as a test of only the last
        # deployment, so drop the reports that also depend on a later deployment than this one.
        later_deployments = dependents_of([key.name], needs) & deploying_tasks
        tests -= reports & dependents_of(later_deployments, needs)
    positions = "".join(f",{one.position}" for one in tasks if one.name in tests)
    text = f"{positions}," if tests else None  # such as ",3,4,", so that SQL can search for ",3,"
    tx.db.execute("UPDATE deployment SET tests = ? WHERE run_id = ? AND position = ?", (text, *key.id))
    return text


def extend(tx: Transaction, call: TaskKey, positions: range) -> None:
    """Record that the task `call`, which calls another pipeline, has added that pipeline's tasks at `positions`.

    If `call` is a test of a deployment, the new tasks become tests of that deployment too.
    """
    sql = "UPDATE deployment SET tests = tests || ? WHERE run_id = ? AND instr(tests, ',' || ? || ',')"
    tx.db.execute(sql, ("".join(f"{position}," for position in positions), *call.id))


def unfinished(tx: Transaction, key: TaskKey) -> list[TaskKey]:
    """Return the unfinished tests of a deployment."""
    sql = _UNFINISHED.format("deployment.run_id = ? AND deployment.position = ?")
    return [TaskKey(*row) for row in tx.db.execute(sql, key.id).fetchall()]


def take_unfinished(tx: Transaction, place: EnvironmentKey) -> dict[str, list[TaskKey]]:
    """Forget the tests of the earlier deployments to an environment, and return the unfinished ones by run id."""
    found: dict[str, list[TaskKey]] = {}
    # `HERE` is the SQL condition for the deployments to `place`, which is a project, an environment name and a scope.
    for row in tx.db.execute(_UNFINISHED.format(HERE), place).fetchall():
        key = TaskKey(*row)
        found.setdefault(key.run_id, []).append(key)
    tx.db.execute(f"UPDATE deployment SET tests = NULL WHERE {HERE} AND tests IS NOT NULL", place)
    return found


def note_progress(tx: Transaction, run_id: str) -> None:
    """Wake the leader if a change in a run may have released a lock that its tests held."""
    if tx.db.execute("SELECT 1 FROM deployment WHERE run_id = ? AND tests IS NOT NULL", (run_id,)).fetchone():
        tx.has_due_tasks = True


def superseded_text(environment: str, by: str) -> str:
    """Explain why a test was cancelled."""
    return f"superseded in {stable_repr(environment)} by {by}, so this task cannot test its own deployment"

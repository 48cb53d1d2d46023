"""Records whether the tests of a deployment have passed, which makes its release good.

A deployment's tests are later tasks of the same run, such as `smoke` after `deploy`. The column `tests` lists their
positions, and is reset to NULL once the deployment has been replaced. The column `is_untested` is true until they have
passed, so also after they have failed. By default, a rollback returns only to a release for which it is false.

Two different things are called "kept" here. The state 'kept' means that a run relies on an earlier deployment without
repeating it, so that its tests are a retest. The column `is_kept` means that the deployment is one of the latest
successes, which are retained.
"""

from __future__ import annotations

import json
from collections.abc import Set
from typing import Final, NamedTuple

from pistage.core.machine import deployment_tests
from pistage.core.machine.deployment_tests import IS_BEING_TESTED
from pistage.core.machine.environment_scopes import HERE, has_pauses
from pistage.core.machine.history import details
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.model import State
from pistage.core.plans.dependents import all_needs_of, dependents_of

#: Selects a run's successful or 'kept' deployments that have tests. `IS_BEING_TESTED` is true while a test is still
#: under way. The last three columns identify the environment. The unary `+` keeps SQLite from choosing an index on
#: `state`.
_DEPLOYMENTS_WITH_TESTS: Final = f"""
SELECT position, task, tests, state = 'kept', {IS_BEING_TESTED}, project, environment, scope FROM deployment
WHERE run_id = ? AND tests IS NOT NULL AND +state IN ('succeeded', 'kept') ORDER BY position
"""
#: Selects `_TaskRow`s. `instr` searches the task's JSON for an approval. A failure that `may_fail` allows counts as a
#: success.
_TASKS: Final = """
SELECT name, position, needs, instr(spec, '"approval":{'),
  IIF(may_fail IS 1 AND state IN ('failed', 'lost'), 'succeeded', state)
FROM task WHERE run_id = ? AND leg_of IS NULL
"""
_SET_IS_UNTESTED: Final = "UPDATE deployment SET is_untested = ? WHERE run_id = ? AND position = ?"
#: Marks the latest started deployment of an environment as tested. `HERE` selects the deployments to the environment
#: with the project ?1, the name ?2 and the scope ?3. `begun` numbers them in the order of their start.
_MARK_LATEST_AS_TESTED: Final = f"""
UPDATE deployment SET is_untested = 0 WHERE id = (SELECT id FROM deployment WHERE {HERE} ORDER BY begun DESC LIMIT 1)
"""
#: Selects the successful deployments of runs that have not succeeded, whose tests may therefore have failed.
_DEPLOYMENTS_OF_UNSUCCESSFUL_RUNS: Final = """
SELECT run_id, position, task, tests, is_kept, run.state IN ('failed', 'lost')
FROM deployment JOIN run ON run.id = run_id
WHERE deployment.state = 'succeeded' AND run.state != 'succeeded' ORDER BY deployment.id
"""


def update(tx: Transaction, run_id: str) -> None:
    """Recompute `is_untested` for the deployments of a run whose tasks have changed."""
    rows = tx.db.execute(_DEPLOYMENTS_WITH_TESTS, (run_id,)).fetchall()
    # Masters track good releases only since the version that can pause environments, which `has_pauses` checks for.
    if not rows or not has_pauses(tx.db):
        return
    for position, task, tests, is_retest, is_being_tested, *environment_key in rows:
        key = TaskKey(run_id, position, task)
        is_untested = is_being_tested or not _have_passed(tx, key, tests, is_retest=is_retest)
        tx.db.execute(_SET_IS_UNTESTED, (is_untested, run_id, position))
        if is_retest and not is_untested:  # the tests have passed against the environment's current deployment
            tx.db.execute(_MARK_LATEST_AS_TESTED, environment_key)


def adopt(tx: Transaction) -> None:
    """Compute `is_untested` for the deployments of earlier Pistage versions.

    To bound the cost, only retained deployments have their tasks read. The others are untested if their run failed.
    """
    rows = tx.db.execute(_DEPLOYMENTS_OF_UNSUCCESSFUL_RUNS).fetchall()
    for run_id, position, task, stored_tests, is_retained, has_failed in rows:
        key = TaskKey(run_id, position, task)
        is_untested = has_failed
        if is_retained:
            details.unpack(tx.db, run_id)  # undoes history compaction, so that the run's tasks can be queried
            # A replaced deployment no longer lists its tests, so find them again.
            tests = deployment_tests.record(tx, key) or ""
            is_untested = not _have_passed(tx, key, tests)
            # `record` also wrote them to the column `tests`, which must stay NULL for a replaced deployment.
            tx.db.execute("UPDATE deployment SET tests = ? WHERE run_id = ? AND position = ?", (stored_tests, *key.id))
        tx.db.execute(_SET_IS_UNTESTED, (is_untested, *key.id))


class _TaskRow(NamedTuple):
    """A row of the query `_TASKS`."""

    name: str
    position: int
    needs: str  # JSON
    has_approval: int
    state: str


def _have_passed(tx: Transaction, key: TaskKey, tests: str, *, is_retest: bool = False) -> bool:
    """Return whether the tests of the deployment `key` have passed. `tests` holds their positions, as in ",3,4,"."""
    tasks = [_TaskRow(*row) for row in tx.db.execute(_TASKS, (key.run_id,)).fetchall()]
    positions = set(tests.split(","))
    test_tasks = [task for task in tasks if str(task.position) in positions]
    required = _required_tasks(key.name, test_tasks, tasks, is_retest=is_retest)
    if any(test.state in {State.FAILED, State.LOST} for test in test_tasks):
        return False
    states = {task.name: task.state for task in tasks}
    return all(states[name] in {State.SUCCEEDED, State.SKIPPED} for name in required)


def _required_tasks(deployment: str, tests: list[_TaskRow], tasks: list[_TaskRow], *, is_retest: bool) -> Set[str]:
    """Return the tasks that must have passed: the tests and what they need, apart from the deployment and its needs.

    A test that needs a manual approval (a "gate") does not have to have run, and neither do the tests that depend on
    it. In a retest, every test is required. Otherwise a retest could clear a gate's earlier failure without running it.
    """
    needs = {task.name: json.loads(task.needs) for task in tasks}
    gates = set() if is_retest else {test.name for test in tests if test.has_approval}
    required_tests = {test.name for test in tests} - gates - dependents_of(gates, needs)
    return all_needs_of(required_tests, needs) - all_needs_of([deployment], needs)

"""The reads and writes of `deployment` and `environment` rows with which `environments` applies a verdict.

An environment's key is its project, name and scope. The SQL condition `HERE` selects the deployments to an environment,
and `NAMED` its own row. In both, the key is the parameters ?1, ?2 and ?3.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from pistage.core import limits
from pistage.core.machine import deployment_tests
from pistage.core.machine.deployments import LAST_STARTED
from pistage.core.machine.environment_scopes import HERE, NAMED, EnvironmentKey
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repositories.environment_settings import HAS_NO_RUN
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.reasons import Reason, ReasonCode

#: Selects the fields of `DeploymentRecord`, in order. The expression is its `title`, such as "web#12 (commit 1a2b3c4)".
_SELECT: Final = """
SELECT run_id, position, task, deployment.project, environment, scope, deployment.state, age, confirmed_fence,
  pipeline || '#' || deployment.number || COALESCE(' (commit ' || substr(commit_id, 1, 7) || ')', ''), run.state,
  is_rollback, tests, deployment.repository_id
FROM deployment LEFT JOIN run ON run.id = run_id
"""
_STALE_OR_QUEUED: Final = f"{_SELECT} WHERE run_id = ? AND position = ? AND (is_stale OR deployment.state = 'queued')"
#: The deployment that took the lock last. `begun` numbers an environment's deployments in the order of taking it.
_LAST_STARTED_HERE: Final = f"{_SELECT} WHERE {HERE} AND begun IS NOT NULL ORDER BY begun DESC LIMIT 1"
#: The deployments whose tests still keep the lock.
_UNDER_TEST: Final = f"{_SELECT} WHERE {HERE} AND {deployment_tests.IS_BEING_TESTED} ORDER BY deployment.id"
#: The unary + keeps SQLite from using an index on `environment`, so that it looks the deployment up by its run.
_OF_RUN: Final = f"{_SELECT} WHERE run_id = ? AND +environment = ?"
_SET: Final = "UPDATE deployment SET state = ?, is_stale = ?, problem = ? WHERE run_id = ? AND position = ?"
# `LAST_STARTED` is the environment's highest `begun`. `allowed` lists the kinds of pauses that the deployment may pass.
_ADD_TO_HISTORY: Final = f"""
UPDATE deployment SET begun = COALESCE({LAST_STARTED}, 0) + 1, begun_at = ?, is_protected = ?
WHERE run_id = ? AND position = ? RETURNING begun, IIF(is_protected, repository_id, NULL), instr(allowed, 'restore')
"""
# `home_id` is the repository of the latest protected deployment. Despite its name, `is_known` has three values:
#
# - 0, no deployment has started since a restore: it becomes 2, but stays 0 if this one may pass the pause (?6).
# - 2, exactly one has started since: it becomes 1. The value 2 lets the pause return if that one never runs.
# - 1, the normal state: it stays 1.
_MARK_LOCKED: Final = f"""
UPDATE environment SET fence = ?4, is_known = IIF(is_known, 1, IIF(?6, 0, 2)), home_id = COALESCE(?5, home_id)
WHERE {NAMED}
"""
_SET_REASON_OF_QUEUED: Final = f"""
UPDATE task SET reason = ?4
WHERE (run_id, position) IN (SELECT run_id, position FROM deployment WHERE {HERE} AND state = 'queued')
"""


class DeploymentRecord(NamedTuple):
    """A task's deployment to an environment, with the title and state of its run."""

    run_id: str
    position: int
    task: str
    project: str
    environment: str
    scope: str
    state: str
    age: int  # the position in the order of creation, so a higher one is newer
    confirmed_fence: int | None  # the environment's fence when the deployment was confirmed; None if it was not
    title: str
    run_state: str | None  # None if the run has been removed
    is_rollback: bool
    tests: str | None  # the positions of the tasks that test it, as in ",1,2,"
    repository_id: str | None

    @property
    def key(self) -> TaskKey:
        return TaskKey(self.run_id, self.position, self.task)

    @property
    def place(self) -> EnvironmentKey:
        """Return the key of the deployment's environment."""
        return EnvironmentKey(self.project, self.environment, self.scope)

    def reason(self, code: ReasonCode, **fields: object) -> Reason:
        """Return a reason for another task's state that names this deployment."""
        return code.of(environment=self.environment, run=self.title, run_id=self.run_id, **fields)


def load_awaiting_verdict(tx: Transaction, run_id: str, position: int) -> DeploymentRecord | None:
    """Load a task's deployment, unless it is neither stale nor queued."""
    return _load(tx, _STALE_OR_QUEUED, (run_id, position))


def load_last_started(tx: Transaction, environment: EnvironmentKey) -> DeploymentRecord | None:
    """Load the deployment that took an environment's lock most recently. It may have finished since."""
    return _load(tx, _LAST_STARTED_HERE, environment)


def load_first_under_test(tx: Transaction, environment: EnvironmentKey) -> DeploymentRecord | None:
    """Load the oldest deployment whose tests still keep an environment's lock."""
    return _load(tx, _UNDER_TEST, environment)


def load_all_under_test(tx: Transaction, environment: EnvironmentKey) -> list[DeploymentRecord]:
    """Load all deployments whose tests still keep an environment's lock, oldest first."""
    return [DeploymentRecord(*row) for row in tx.db.execute(_UNDER_TEST, environment).fetchall()]


def load_of_run(tx: Transaction, run_id: str, environment_name: str) -> DeploymentRecord | None:
    """Load a run's deployment to the environment with this name."""
    return _load(tx, _OF_RUN, (run_id, environment_name))


def store_decision(tx: Transaction, deployment: DeploymentRecord, state: str) -> None:
    """Store the new `state` of a deployment, which is no longer stale and has no problem."""
    tx.db.execute(_SET, (state, False, "", *deployment.key.id))


def store_problem(tx: Transaction, deployment: DeploymentRecord, problem: str) -> None:
    """Store why the leader could not decide on a deployment. It keeps its state, and becomes stale."""
    tx.db.execute(_SET, (deployment.state, True, problem, *deployment.key.id))


def store_contents(tx: Transaction, deployment: DeploymentRecord, contents: str, watched_contents: str) -> None:
    """Store two digests: of all that the deployment's task receives, and of only the files in its `paths`."""
    sql = "UPDATE deployment SET contents = ?, watched_contents = ? WHERE run_id = ? AND position = ?"
    tx.db.execute(sql, (contents, watched_contents, *deployment.key.id))


class DeploymentStart(NamedTuple):
    """The result of adding a deployment to its environment's history."""

    number: int  # the column `begun`, which counts the environment's started deployments
    protected_repository_id: str | None  # the deployment's repository, or None if the deployment is not protected
    may_pass_restore_pause: int | None  # true if it was allowed to start during the pause after a restore


def add_to_history(tx: Transaction, deployment: DeploymentRecord, *, is_protected: bool) -> DeploymentStart:
    """Record the start of a deployment, and give it the next number in its environment.

    It `is_protected` if it started from the default branch, or if the environment's rule allowed it.
    """
    [row] = tx.db.execute(_ADD_TO_HISTORY, (tx.at, is_protected, *deployment.key.id)).fetchall()
    return DeploymentStart(*row)


def mark_locked(tx: Transaction, environment: EnvironmentKey, start: DeploymentStart) -> None:
    """Record in an environment's row that a deployment has taken its lock. This advances the fence."""
    tx.db.execute(_MARK_LOCKED, (*environment, tx.index, start.protected_repository_id, start.may_pass_restore_pause))


def trim_history(tx: Transaction, environment: EnvironmentKey, newest_number: int) -> None:
    """Delete the deployment that is `DEPLOYMENTS_KEPT` places before the newest, unless its run still exists."""
    sql = f"DELETE FROM deployment WHERE {HERE} AND begun = ?4 - {limits.DEPLOYMENTS_KEPT} AND {HAS_NO_RUN}"
    tx.db.execute(sql, (*environment, newest_number))


def set_reason_of_queued(tx: Transaction, environment: EnvironmentKey, reason: Reason) -> None:
    """Show `reason` on the tasks of all queued deployments to an environment."""
    tx.db.execute(_SET_REASON_OF_QUEUED, (*environment, stored_reason(tx, reason)))


def _load(tx: Transaction, sql: str, values: tuple[object, ...]) -> DeploymentRecord | None:
    row = tx.db.execute(sql, values).fetchone()
    return None if row is None else DeploymentRecord(*row)

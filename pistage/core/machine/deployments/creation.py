"""Creates the deployment records of new runs, retries and rollbacks.

Each task that deploys to an environment gets a row of `deployment`. A new run creates its rows from its plan. A retry
copies those of the original run, and a rollback is a retry that repeats an old deployment as the newest one. A row has
the state `kept` if its run relies on an earlier deployment instead of repeating it.

A deployment's "tests" are the tasks that depend on it, up to the next deployment. In the chain staging -> smoke ->
production, `smoke` tests `staging`. A test must not run once a later deployment to that environment has begun, which
"replaces" the one that it tests. A "retirement" is a deployment that removes a preview environment.
"""

from __future__ import annotations

from typing import Any, Final

from pistage.core import commands as c
from pistage.core.machine import deployment_tests, environment_scopes
from pistage.core.machine.deployments.conditions import IS_REPLACED, WAITING
from pistage.core.machine.deployments.pauses import note_created
from pistage.core.machine.history import details
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.model import State
from pistage.core.plans.plan import Plan
from pistage.core.repositories.environments import DeploymentState
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: Columns of `deployment`, by name.
_Row = dict[str, Any]

#: Inserts a deployment with the next free id.
#: - If `:age` or `:release` is NULL, that column gets the new id.
#: - `started_by` is normally the run's owner. If the closing of a pull request has started the run, it is text such as
#:   "pull request 7". That does not apply to a retry, or to a run that was started through the API. The `started_by`
#:   inside `IIF` is a different column, that of `run`, which describes the run's trigger as JSON.
#: - `is_stale`, `is_kept`, `problem` and `reason` start as 0 or ''. Other modules maintain them.
_ADD: Final = """
INSERT INTO deployment (id, run_id, position, project, environment, state, age, release, is_rollback, is_protected,
                        is_stale, is_kept, problem, pipeline, number, task, repository_id, repository, ref, commit_id,
                        started_by, reason, created_at, scope, contents, watched_contents, is_retirement)
SELECT new.id, run.id, :position, project, :environment, :state, COALESCE(:age, new.id), COALESCE(:release, new.id),
  :is_rollback, :is_protected, 0, 0, '', name, number, :task, repository_id, repository, git_ref, git_commit,
  IIF(git_event IS 'pull_request_closed' AND retry_of IS NULL AND json_extract(started_by, '$.kind') IS NOT 'api',
      'pull request ' || pull_request, owner),
  '', created_at, :scope, :contents, :watched_contents, :is_retirement
FROM run, (SELECT COALESCE(MAX(id), 0) + 1 AS id FROM deployment) AS new WHERE run.id = :run_id
"""
#: Attributes the deployments of the run ?1 to the Git provider's login ?2.
_PUSHED_BY: Final = """
UPDATE deployment SET started_by = '@' || ?2
WHERE run_id = (SELECT id FROM run WHERE id = ?1 AND retry_of IS NULL AND git_event NOT IN ('manual', 'schedule'))
"""
#: `contents` is a digest of what the task receives, and `watched_contents` one of only the files in its `paths`.
_UNKNOWN_CONTENTS: Final = {"contents": "", "watched_contents": ""}
#: The parameters of `_ADD` for a deployment that is not a copy of an earlier one.
_NOT_A_COPY: Final = {
    "age": None,  # orders the deployments of an environment; a greater value is newer
    "release": None,  # identifies what is deployed; later shared with an earlier deployment of the same contents
    "is_rollback": 0,
    "is_protected": 0,  # it started from the default branch, or the environment's rule allowed it
    "scope": "",  # whose environment it is, because several repositories can each have one of the same name
    **_UNKNOWN_CONTENTS,
}
#: The columns that a retry reads from the original run's deployments.
_COPIED: Final = ("position", "task", "environment", "state", "is_retirement", *_NOT_A_COPY)
_OF_RUN: Final = f"SELECT {', '.join(_COPIED)} FROM deployment WHERE run_id = ? ORDER BY position"
#: Selects the title of an unfinished rollback, given a run of the same project, an environment and its scope.
#: `WAITING` lists the states in which a deployment waits only for its environment or for approvals.
_OPEN_ROLLBACK: Final = f"""
SELECT pipeline || '#' || number FROM deployment
WHERE project = (SELECT project FROM run WHERE id = ?) AND environment = ? AND scope = ? AND is_rollback
AND (state IN {WAITING} OR state IN ('planned', 'running')) ORDER BY id LIMIT 1
"""
# Restores `may_fail` from the plan, because rejecting a deployment clears it. The column stores false as NULL.
_MAY_FAIL_AGAIN: Final = """
UPDATE task SET may_fail = IIF(json_valid(spec), NULLIF(json_extract(spec, '$.may_fail'), 0), NULL)
WHERE run_id = ? AND position = ?
"""
#: Returns a row if a task's deployment has been replaced. `own` is the task with the given run id and name. `task` is
#: that same row, or one of its matrix jobs. `IS_REPLACED` tests whether a later deployment than that of `task` began.
_IS_TASK_REPLACED: Final = f"""
SELECT 1 FROM task AS own JOIN task ON task.run_id = own.run_id AND own.position IN (task.position, task.leg_of)
WHERE own.run_id = ? AND own.name = ? AND {IS_REPLACED}
"""
_IS_SKIPPED: Final = "SELECT 1 FROM task WHERE run_id = ? AND position = ? AND is_skip_planned = 1"


def note_run(tx: Transaction, run_id: str, plan: Plan) -> None:
    """Create a deployment record for each task of a new run that deploys to an environment.

    Each environment orders its deployments by age, and the new records become the newest.

    A task that the plan skips normally gets no record. The exception is a task that its key `paths` skips, because an
    earlier run has already deployed the same files. That task gets a record in the state `kept`.
    """
    if plan.remote is not None:  # the run of an uploaded working tree skips every deployment
        return
    already_deployed = _tasks_already_deployed(tx, plan)
    for position, task in enumerate(plan.tasks):
        if task.deploys is None:
            continue
        if task.name in already_deployed:
            state = DeploymentState.KEPT
        elif task.skip_reason is None:
            state = DeploymentState.PLANNED
        else:
            continue
        columns = {
            "run_id": run_id,
            "position": position,
            "task": task.name,
            "environment": task.deploys,
            "state": state,
            "is_retirement": task.is_retirement,
        }
        tx.db.execute(_ADD, _NOT_A_COPY | columns)
        _attach_to_environment(tx, (run_id, position))
        note_pusher(tx, run_id, plan.git.sender if plan.git else "")


def note_pusher(tx: Transaction, run_id: str, login: str) -> None:
    """Attribute a run's deployments to `login`, the Git provider account that pushed the run's commit.

    Nothing changes if a user started or retried the run.
    """
    if login:
        tx.db.execute(_PUSHED_BY, (run_id, login))


def note_retry(tx: Transaction, command: c.RetryRun) -> tuple[TaskKey | None, list[TaskKey]]:
    """Create the deployment records of a retry, by copying those of the original run.

    Return two values. The first is the task that performs a rollback, or None. The second lists the other deploying
    tasks whose results the retry does not carry over.
    """
    rows = tx.db.execute(_OF_RUN, (command.retry_of,)).fetchall()
    originals = [dict(zip(_COPIED, row, strict=True)) for row in rows]
    rollback_environment = _environment_to_roll_back(tx, command, originals)
    rollback_task = None
    other_tasks = []
    for original in originals:
        key = TaskKey(command.run_id, original["position"], original["task"])
        is_rollback = original["environment"] == rollback_environment
        is_carried_over = _is_carried_over(tx, command, key)
        state = DeploymentState.KEPT if is_carried_over else DeploymentState.PLANNED
        tx.db.execute(_ADD, _copy_of(original, command, state, is_target=is_rollback))
        if not is_carried_over:
            _attach_to_environment(tx, key.id)
        tx.db.execute(_MAY_FAIL_AGAIN, key.id)
        if is_rollback:
            rollback_task = key
        elif not is_carried_over:
            other_tasks.append(key)
    return rollback_task, other_tasks


def tie_tests_to_kept(tx: Transaction, run_id: str, plan: Plan) -> list[TaskKey]:
    """Record in the column `tests` which tasks test a new run's deployments in the state `kept`.

    Return the unfinished tests whose deployment has already been replaced. The caller must keep them from running.
    """
    origins = {fingerprint.task: fingerprint.relies_on for fingerprint in plan.fingerprints}
    outdated_tests = set[TaskKey]()
    # `record_for_kept` writes the column, and returns the deployments that have an unfinished test.
    for key in deployment_tests.record_for_kept(tx, run_id):
        # The run that has the deployment: an earlier one if `paths` skips the task, and otherwise this retry.
        origin = origins.get(key.name) or run_id
        details.unpack(tx.db, origin)  # its tasks may have been compacted
        if tx.db.execute(_IS_TASK_REPLACED, (origin, key.name)).fetchone():
            outdated_tests.update(deployment_tests.unfinished(tx, key))
            tx.db.execute("UPDATE deployment SET tests = NULL WHERE run_id = ? AND position = ?", key.id)
    return sorted(outdated_tests, key=lambda test: test.position)


def _tasks_already_deployed(tx: Transaction, plan: Plan) -> set[str]:
    """Return the names of the tasks that `paths` skips, because they passed in an earlier run with the same files."""
    names = {fingerprint.task for fingerprint in plan.fingerprints if fingerprint.relies_on}  # the earlier run's id
    if names and not environment_scopes.is_scoped(tx.db):  # older masters create no record for any skipped task
        return set()
    return names


def _attach_to_environment(tx: Transaction, task_id: tuple[str, int]) -> None:
    """Set a new deployment's `scope` to that of the environment which its repository uses for the name in `deploys`."""
    environment_scopes.assign(tx, task_id)
    # A rollback pauses its environment. This lets a retirement, or a deployment that a person started, pass the pause.
    note_created(tx, task_id)


def _is_carried_over(tx: Transaction, command: c.RetryRun, key: TaskKey) -> bool:
    """Return whether a retry does not repeat a task: it takes over the original result, or its plan skips the task."""
    return key.name in command.kept or tx.db.execute(_IS_SKIPPED, key.id).fetchone() is not None


def _copy_of(row: _Row, command: c.RetryRun, state: DeploymentState, *, is_target: bool) -> _Row:
    """Return the parameters of `_ADD` for a retry's copy of a deployment. `is_target` marks the one to roll back to."""
    # A copy is as old as its original, except that a new rollback becomes the newest deployment.
    age = None if command.rolls_back and is_target else row["age"]
    copy = row | {"run_id": command.run_id, "state": state, "age": age, "is_rollback": is_target}
    if command.rolls_back:
        return copy
    return copy | _UNKNOWN_CONTENTS  # a retry may rebuild what it deploys


def _environment_to_roll_back(tx: Transaction, command: c.RetryRun, originals: list[_Row]) -> str:
    """Return the environment of a new rollback, or of an earlier rollback that is retried. Otherwise return ""."""
    if command.rolls_back:
        target = next((row for row in originals if row["environment"] == command.rolls_back), {})
        _refuse_impossible_rollback(tx, command, target)
        return command.rolls_back
    return next((row["environment"] for row in originals if row["is_rollback"]), "")


def _refuse_impossible_rollback(tx: Transaction, command: c.RetryRun, target: _Row) -> None:
    """Raise PistageError `conflict` unless a rollback can repeat `target`, which is `{}` if the run has no such row."""
    if target.get("state") != State.SUCCEEDED or target["is_retirement"]:
        raise PistageError(Code.CONFLICT, f"that run has not deployed to {stable_repr(command.rolls_back)}")
    other = tx.db.execute(_OPEN_ROLLBACK, (command.retry_of, command.rolls_back, target["scope"])).fetchone()
    if other is not None:
        (other_title,) = other
        message = f"{other_title} is already rolling back {stable_repr(command.rolls_back)}"
        raise PistageError(Code.CONFLICT, message, hint="wait for that run, or cancel it")

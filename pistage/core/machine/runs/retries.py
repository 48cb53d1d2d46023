"""Retries a finished run by creating a new run with the same plan, optionally carrying over tasks that succeeded.

- A task that is "kept" does not run again: it gets its result from the original run.
- A "call" is a task that adds another pipeline's tasks to the run, possibly once for each of several "items".
- A rollback is a retry of an older run that deploys to only one environment.
- The "tests" of a deployment are the tasks after it that may use what it has deployed, such as a smoke test. A test is
  "stale" if its deployment is kept, but another deployment has since replaced it.

In the SQL, `:source` is the original run and `:run_id` is the retry. A "leg" is a matrix job. `late` holds the values
of a task's runtime expressions, and `late_state` says whether they are 'known' or still 'waiting'. `awaited` holds the
results of other runs that the task waited for. The other columns are described in schema.sql.

`environment_scopes.is_scoped` is false while the cluster has masters of older versions. The rules that it guards must
not apply until every master follows them. `_has_newer_rules` is a second such test.
"""

from __future__ import annotations

import json
import shlex

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.machine import commit_statuses, deployments, environment_scopes, task_results
from pistage.core.machine.deployments import pauses
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import ref_of
from pistage.core.machine.runs import (
    approval_requests,
    calls,
    cancellation,
    concurrency,
    debug_marks,
    splits,
    states,
    uploaded_trees,
)
from pistage.core.machine.runs.artifacts_and_caches import copy_checkouts
from pistage.core.machine.runs.retry_admission import admit_retry
from pistage.core.machine.runs.submissions import (
    Draft,
    Origin,
    load_idempotent_result,
    store_idempotent_result,
    take_numbers,
)
from pistage.core.machine.schedule_history import schedule_results
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.model import Starter, State, Trigger
from pistage.core.plans.calls import calls_around
from pistage.core.plans.dependents import all_needs_of, dependents_of
from pistage.core.plans.plan import Plan, Task
from pistage.core.reasons import ReasonCode
from pistage.errors import Code, PistageError
from pistage.value import replace

_SOURCE = "SELECT name, number, state, plan, started_by, repository_id FROM run WHERE id = ?"
# The retry of an external contributor's run (`:stranger`) gets priority 0 and the contributor's concurrency group.
# `:queue` and `:plan` are NULL to keep the original values. Each line of the SELECT fills the same line of the INSERT.
_COPY_RUN = """
INSERT INTO run (id, project, name, number, owner, started_by, nominal,
                 state, reason, priority,
                 queue, concurrency, concurrency_limit,
                 retry_of, notes, is_pinned, output_dropped_reason, created_at,
                 is_untrusted, stranger,
                 repository, git_event, git_file, git_ref, git_commit, pull_request,
                 plan, source,
                 needs_approval, repository_id, timezone, caption, is_backfill, identity)
SELECT :run_id, project, name, :number, :owner, :trigger, nominal,
       'queued', '', IIF(:stranger IS NULL, priority, 0),
       COALESCE(:queue, queue), IIF(:stranger IS NULL, concurrency, :group), concurrency_limit,
       id, :notes, 0, '', :at,
       NULLIF(:is_untrusted, 0), :stranger,
       repository, git_event, git_file, git_ref, git_commit, pull_request,
       COALESCE(:plan, plan), source,
       needs_approval, repository_id, timezone, caption, is_backfill, identity
FROM run WHERE id = :source
"""
# Every task starts as pending, unless the plan skips it (`is_skip_planned = 1`). `:split` is the JSON list from
# `_matrices_to_copy`, and is unrelated to the pipeline key `split`. The jobs of those matrices are copied too, so their
# runtime expressions are already 'known'. All others are evaluated again.
# Two columns are 0 or 1 in the plan, but the original run may have changed them to 2. The SELECT undoes that:
#
# - `is_skip_planned` is 2 if the task was skipped at run time. `is_skip_planned = 1` turns that back into 0.
# - `fails_fast` is 2 once a failure has cancelled the other items of a call. `fails_fast > 0` turns that back into 1.
_COPY_TASKS = """
INSERT INTO task (run_id, position, name, state,
                  reason,
                  needs, run_when, is_skip_planned, gang, has_volumes,
                  demand, queue_timeout_ms, cpus_milli, memory_bytes, gpus,
                  ready_at, attempts, failures, finished_at,
                  leg_of, call_of, call_kind, legs_max, fails_fast, may_fail,
                  late_state,
                  reuse_state, slot, spec)
SELECT :run_id, position, name, CASE WHEN is_skip_planned = 1 THEN 'skipped' ELSE 'pending' END,
       CASE WHEN is_skip_planned = 1 THEN reason ELSE '' END,
       needs, run_when, is_skip_planned = 1, gang, has_volumes,
       demand, queue_timeout_ms, cpus_milli, memory_bytes, gpus,
       0, 0, '{}', CASE WHEN is_skip_planned = 1 THEN :at END,
       leg_of, call_of, call_kind, legs_max, fails_fast > 0, may_fail,
       CASE WHEN position IN (SELECT value FROM json_each(:split)) THEN 'known'
            WHEN late_state IS NOT NULL THEN 'waiting' END,
       IIF(reuse_state IS NULL, NULL, 'waiting'), slot, spec
FROM task
WHERE run_id = :source AND (leg_of IS NULL OR leg_of IN (SELECT value FROM json_each(:split))) ORDER BY position
"""
# Copies the matrix values and evaluated expressions of the jobs that `_COPY_TASKS` has copied, but not their outputs.
_COPY_LEGS = """
INSERT INTO task_values (run_id, position, late, matrix, outputs)
SELECT :run_id, position, late, matrix, '' FROM task_values WHERE run_id = :source AND position IN (
  SELECT position FROM task WHERE run_id = :run_id AND leg_of IS NOT NULL)
"""
# Selects the matrices of a run that were expanded into jobs.
_MATRICES = """
SELECT position, needs FROM task AS matrix WHERE run_id = ? AND legs_max IS NOT NULL AND EXISTS (
  SELECT 1 FROM task WHERE run_id = matrix.run_id AND leg_of = matrix.position)
ORDER BY position
"""
# Selects all tasks if `:hold_s` is set, and otherwise those that paused on failure in the original run. It tests
# `demand`, because most matrix jobs have no `spec` of their own, but do have the agent requirements of their matrix.
_HELD_OR_ALL = """
SELECT position, spec, demand FROM task WHERE run_id = :run_id AND (:hold_s OR EXISTS (
  SELECT 1 FROM json_each(IIF(json_valid(demand), demand, '{}'), '$.features') WHERE value = 'hold'))
ORDER BY position
"""
_SET_HOLD = "UPDATE task SET spec = ?, demand = ? WHERE run_id = ? AND position = ?"
_UNENDED = "SELECT position, name, leg_of FROM task WHERE run_id = ? AND finished_at IS NULL ORDER BY position"
_NEEDS = "SELECT name, needs FROM task WHERE run_id = ? ORDER BY position"
_PLANNED_SKIPS = "SELECT name FROM task WHERE run_id = ? AND is_skip_planned = 1"
_IS_ROLLBACK = "SELECT 1 FROM deployment WHERE run_id = ? AND is_rollback"
# Lets a rollback go first: it leaves its concurrency group, and its priority exceeds that of any other run, even with
# the priorities of their queues added. Both queues and the other run can account for 3 * PRIORITY_MAX, hence the 4.
_GO_FIRST = (
    f"UPDATE run SET priority = {4 * limits.PRIORITY_MAX}, concurrency = NULL, concurrency_limit = 0 WHERE id = ?"
)
# Selects the tasks that did not succeed, without matrix jobs. The `+` keeps SQLite from using an index on `state`.
_LEFT_BEHIND = """
SELECT position, name FROM task WHERE run_id = ? AND leg_of IS NULL AND +state != 'succeeded' ORDER BY position
"""
# Selects the tasks whose results a retry may keep: those that succeeded, and also those that failed, were lost or were
# cancelled if the second parameter is true.
_KEEPABLE = """
SELECT name, position, state, legs_max FROM task
WHERE run_id = ? AND (state = 'succeeded'
                      OR ? AND state IN ('failed', 'lost', 'cancelled'))
"""
# Gives a task its earlier result. `kept_from` names the run that really executed it, even across several retries.
_KEEP = """
UPDATE task SET state = :state, reason = :reason, finished_at = :at, (kept_from, kept_position) = (
  SELECT COALESCE(other.kept_from, other.run_id), other.kept_position FROM task AS other
  WHERE other.run_id = :source AND other.position = :position)
WHERE run_id = :run_id AND position = :position
"""
# Copies a kept task's values and outputs. A matrix job already has a row from `_COPY_LEGS`, which is completed.
_KEEP_VALUES = """
INSERT INTO task_values (run_id, position, late, matrix, outputs, awaited)
SELECT :run_id, position, late, matrix, outputs, awaited FROM task_values
WHERE run_id = :source AND position = :position
ON CONFLICT (run_id, position) DO UPDATE SET outputs = excluded.outputs, awaited = excluded.awaited
"""


def retry(tx: Transaction, command: c.RetryRun) -> dict[str, object]:
    """Create the retry of a run. A repeated request returns the original result and creates no second run."""
    known = load_idempotent_result(tx, command)
    if known is not None:
        run_id, number = known[0]
        return {"run_id": run_id, "number": number, "is_new": False}
    source = tx.db.execute(_SOURCE, (command.retry_of,)).fetchone()
    if source is None:
        raise PistageError(Code.NOT_FOUND, f"no run {command.retry_of}", hint="see pistage ps")
    name, old_number, state, plan_json, started_by, repository_id = source
    # A rollback, or the retry of one, ignores its concurrency group and later edits of its pull request.
    is_exempt = _has_newer_rules(tx) and _is_rollback(tx, command)
    may_be_unfinished = is_exempt and bool(command.rolls_back)  # only a new rollback may repeat an active run
    if not State(state).is_terminal and not may_be_unfinished:
        raise PistageError(
            Code.CONFLICT,
            f"{name}#{old_number} is {state}: only a run that has ended is retried",
            hint="cancel it first",
        )
    plan: Plan = codec.from_json(Plan, plan_json)
    _refuse_unless_repeatable(tx, command.retry_of, plan, f"{name}#{old_number}", repository_id)
    if plan.git is not None and not is_exempt and commit_statuses.precedes_edit(tx, repository_id, plan.git):
        message = f"{name}#{old_number} was planned before its pull request was edited"
        raise PistageError(Code.CONFLICT, message, hint="retry the newest run of its commit, or push a new commit")
    plan = replace(plan, concurrency=None) if is_exempt else plan
    # `origin` has the retry's project and trust. `draft.plan` is `plan` as the project's current rules restrict it.
    origin, draft = admit_retry(tx, command, plan)
    number = take_numbers(tx, origin.project, name, 1)
    depth = codec.from_json(Trigger, started_by).depth  # a retry must not reset the length of an `after` chain
    trigger = codec.to_json(Trigger, Trigger(kind=Starter.RETRY, run_id=command.retry_of, depth=depth))
    both_runs = {"run_id": command.run_id, "at": tx.at, "source": command.retry_of}
    new_columns = {"number": number, "owner": command.owner, "trigger": trigger}
    tx.db.execute(_COPY_RUN, both_runs | new_columns | _admitted_columns(origin, draft, plan))
    tx.db.execute(_COPY_TASKS, both_runs | {"split": json.dumps(_matrices_to_copy(tx, command))})
    tx.db.execute(_COPY_LEGS, both_runs)
    _adjust_copy(tx, command)
    tx.record(command.run_id, "run_submitted", name=name, number=number, owner=command.owner, retry_of=command.retry_of)
    _take_over_results(tx, command, origin.project, plan=plan, admitted_plan=draft.plan)
    _keep(tx, command, stored_reason(tx, ReasonCode.KEPT.of(run=f"{name}#{old_number}")))
    _copy_deployments(tx, command, plan)
    copy_checkouts(tx, command)
    uploaded_trees.copy_to_retry(tx, command)
    states.settle(tx, command.run_id)  # queues or skips the pending tasks whose dependencies have ended
    # With `overflow: cancel-old`, the retry cancels the oldest runs of its concurrency group. It spares the runs that
    # deploy something newer than it does, and waits for them instead.
    newer = concurrency.newer_deploying_runs(tx, command.run_id, command.retry_of)
    concurrency.cancel_excess(
        tx, origin.group_space, [plan.concurrency], f"{name}#{number}", ref_of(plan, repository_id), spared=newer
    )
    store_idempotent_result(tx, command, [(command.run_id, number)])
    return {"run_id": command.run_id, "number": number, "is_new": True}


def _adjust_copy(tx: Transaction, command: c.RetryRun) -> None:
    """Apply the retry's options and history to the rows that were just copied from the original run."""
    # A call may repeat its pipeline for each item of a task's output. If that task runs again, the items may change.
    calls.drop_stale_items(tx, command.run_id, command.kept)
    if command.reruns_failed:  # the jobs of a task with `split` continue with the test files that failed
        splits.copy_reruns(tx, command.run_id, command.retry_of)
    _set_hold(tx, command)
    _add_warnings(tx, command)
    debug_marks.copy_to_retry(tx, command)  # a debug shell in the original run may have affected the retry too
    approval_requests.note_retry(tx, command)  # the starters of the original run count as starters of the retry


def _take_over_results(tx: Transaction, command: c.RetryRun, project: str, *, plan: Plan, admitted_plan: Plan) -> None:
    """Make the retry the run whose result counts in three places.

    These are the commit status, the baseline with which later runs compare their `paths`, and the occurrence of a
    schedule.
    """
    commit_statuses.claim(tx, project, command.run_id, plan.git, is_retry=True, retry=command)
    task_results.note_run(tx, command.run_id, admitted_plan, retry_of=command.retry_of)
    schedule_results.note_run(tx, command.run_id, plan, retry_of=command.retry_of)


def _refuse_unless_repeatable(tx: Transaction, run_id: str, plan: Plan, title: str, repository_id: str | None) -> None:
    if plan.refusal:
        again = f"pistage run {shlex.quote(plan.name)}" if repository_id is None else "push a new commit"
        message = f"{title} has nothing to try again: {plan.refusal}"
        raise PistageError(Code.CONFLICT, message, hint=f"once that is fixed: {again}")
    if plan.remote is not None:
        uploaded_trees.refuse_if_expired(tx, run_id, title)


def _has_newer_rules(tx: Transaction) -> bool:
    """Return whether all masters follow the rules for retries that came in the same version as paused environments."""
    return environment_scopes.has_pauses(tx.db)


def _is_rollback(tx: Transaction, command: c.RetryRun) -> bool:
    return bool(command.rolls_back or tx.db.execute(_IS_ROLLBACK, (command.retry_of,)).fetchone())


def _admitted_columns(origin: Origin, draft: Draft, original: Plan) -> dict[str, object]:
    """Return the values of `_COPY_RUN` that depend on the retry's admission. None keeps the original queue or plan.

    `origin.group_space` keeps the concurrency groups of different projects, repositories and external contributors
    apart. `draft.head` is the plan as the table `run` stores it: as JSON, without its tasks.
    """
    return {
        "is_untrusted": origin.is_untrusted,
        "stranger": origin.stranger,
        "group": concurrency.stored_group(origin.group_space, draft.concurrency),
        "notes": codec.canonical_json(draft.notes),
        "queue": None if draft.plan == original else draft.plan.queue,
        "plan": None if draft.plan == original else draft.head,
    }


def _copy_deployments(tx: Transaction, command: c.RetryRun, plan: Plan) -> None:
    """Copy the deployment records to a retry, and end the tasks that must not run in it.

    An ordinary retry cancels the tests whose deployment has been replaced (`stale`). A rollback skips the deployments
    to other environments, and the stale tests that it does not need.
    """
    # `rollback` is the task that rolls back, if any. `others` are the other deploying tasks that are not kept.
    rollback, others = deployments.note_retry(tx, command)
    # Record which tests each kept deployment has. The result is the unfinished tests that are stale already.
    stale = deployments.tie_tests_to_kept(tx, command.run_id, plan)
    if _has_newer_rules(tx):
        # A kept matrix or call looks unfinished until `states.settle` is called. It must not be cancelled or skipped.
        stale = [one for one in stale if one.name not in command.kept]
    if rollback is None:
        # Without an environment and a run, the reason does not say which deployment replaced the kept one.
        cancellation.cancel_unstarted(tx, stale, ReasonCode.TEST_SUPERSEDED.of(environment=None, run=None))
        return
    _prepare_rollback(tx, command, rollback, others, stale)


def _prepare_rollback(
    tx: Transaction, command: c.RetryRun, rollback: TaskKey, other_deployments: list[TaskKey], stale: list[TaskKey]
) -> None:
    """Skip the tasks of a rollback run that have no part in the rollback, and let the run go first.

    Take a run in which `smoke-test` follows `deploy`, which needs `build`. If `deploy` is the task `rollback`, then
    `smoke-test` is its follower, and all three tasks are involved. These tasks are skipped:

    1. the deployments to other environments,
    2. the stale tests that are not involved, and
    3. the tasks that did not succeed in the original run, unless they are required: the rollback task and its followers
       that will run, with the tasks that those need and the calls that contain any of them.
    """
    needs = {name: json.loads(text) for name, text in tx.db.execute(_NEEDS, (command.run_id,))}
    callers = calls.callers_in(tx, command.run_id)
    # A call that contains the rollback task depends on it, but does not count as a follower.
    followers = dependents_of([rollback.name], needs).difference(calls_around(rollback.name, callers))
    with_followers = followers | {rollback.name}
    involved = all_needs_of(with_followers, needs)
    to_skip = other_deployments + [one for one in stale if one.name not in involved]
    if _has_newer_rules(tx):
        tx.db.execute(_GO_FIRST, (command.run_id,))
        if rollback.name not in command.kept:
            pauses.note_rollback(tx, rollback)
        will_run = _tasks_that_will_run(with_followers, to_skip, needs)
        required = all_needs_of(will_run, needs)
        required |= {call for name in required for call in calls_around(name, callers)}
        for position, name in tx.db.execute(_LEFT_BEHIND, (command.retry_of,)).fetchall():
            if name not in required:
                to_skip.append(TaskKey(command.run_id, position, name))
    _skip_beside_rollback(tx, rollback, list(dict.fromkeys(to_skip)))


def _tasks_that_will_run(names: set[str], to_skip: list[TaskKey], needs: dict[str, list[str]]) -> set[str]:
    """Return `names` without the tasks in `to_skip`, and without the tasks that depend on those removed."""
    skipped = names & {one.name for one in to_skip}
    return names - skipped - dependents_of(skipped, needs)


def _skip_beside_rollback(tx: Transaction, rollback: TaskKey, others: list[TaskKey]) -> None:
    """Skip the tasks `others`, with their matrix jobs, in the run in which the task `rollback` rolls back.

    If `rollback` depends on a skipped task, that dependency counts as satisfied. The remaining skipped tasks do not
    satisfy their dependents.
    """
    commit_statuses.note_rollback(tx, rollback.run_id)
    rows = tx.db.execute(_UNENDED, (rollback.run_id,)).fetchall()
    needs = {name: json.loads(text) for name, text in tx.db.execute(_NEEDS, (rollback.run_id,))}
    before = all_needs_of(needs[rollback.name], needs)
    for other in others:
        if other.name in before:  # 2 marks a skip at run time that does not block dependent tasks
            tx.db.execute("UPDATE task SET is_skip_planned = 2 WHERE run_id = ? AND position = ?", other.id)
        for position, name, leg_of in rows:
            if other.position in {position, leg_of}:  # the task itself, or one of its matrix jobs
                reason = ReasonCode.ROLLBACK_ONLY.of(task=rollback.name)
                states.end_task(tx, TaskKey(other.run_id, position, name), State.PENDING, State.SKIPPED, reason)


def _set_hold(tx: Transaction, command: c.RetryRun) -> None:
    """Set how long a retry's failed steps stay paused for debugging, from the command's `hold_s`.

    The original run's setting is never inherited. An editor may have enabled the pause, whereas a retry needs only the
    lower runner role.
    """
    asked = {"run_id": command.run_id, "hold_s": command.hold_s}
    for position, spec, demand in tx.db.execute(_HELD_OR_ALL, asked).fetchall():
        task: Task | None = codec.from_json(Task, spec) if spec else None  # "" for a job that uses its matrix's `spec`
        planned = "" if task is None else codec.to_json(Task, replace(task, hold_s=command.hold_s))
        wanted = demands.to_json(demands.with_hold(demands.from_json(demand), is_held=bool(command.hold_s)))
        tx.db.execute(_SET_HOLD, (planned, wanted, command.run_id, position))


def _add_warnings(tx: Transaction, command: c.RetryRun) -> None:
    """Add the command's warnings to the retry's plan. They replace inherited warnings with the same code."""
    if not command.warnings:
        return
    (head,) = tx.db.execute("SELECT plan FROM run WHERE id = ?", (command.run_id,)).fetchone()
    plan: Plan = codec.from_json(Plan, head)
    codes = {one.code for one in command.warnings}
    inherited = [one for one in plan.warnings if one.code not in codes]
    plan = replace(plan, warnings=(*command.warnings, *inherited))
    tx.db.execute("UPDATE run SET plan = ? WHERE id = ?", (codec.to_json(Plan, plan), command.run_id))


def _matrices_to_copy(tx: Transaction, command: c.RetryRun) -> list[int]:
    """Return the positions of the matrix tasks whose jobs a retry can copy from the original run.

    The jobs can be copied only if no dependency of the matrix runs again. Each dependency must either retain its
    earlier result or be skipped by the plan. Other matrices must be expanded into jobs again.
    """
    planned_skips = [name for (name,) in tx.db.execute(_PLANNED_SKIPS, (command.retry_of,)).fetchall()]
    unchanged = {*command.kept, *planned_skips}
    rows = tx.db.execute(_MATRICES, (command.retry_of,)).fetchall()
    return [position for position, needs in rows if unchanged.issuperset(json.loads(needs))]


def _keep(tx: Transaction, command: c.RetryRun, reason: str) -> None:
    """Give the tasks in `command.kept` their results from the original run."""
    # A rollback also keeps failed results. If such a task ran again and succeeded, it could change what is deployed.
    keeps_failures = _is_rollback(tx, command) and environment_scopes.is_scoped(tx.db)
    rows = {name: row for name, *row in tx.db.execute(_KEEPABLE, (command.retry_of, keeps_failures)).fetchall()}
    for task in command.kept:
        if task not in rows:
            raise PistageError(Code.CONFLICT, f"task {task!r} did not succeed there, so it cannot be kept")
        position, state, legs_max = rows[task]
        about = {"reason": reason, "at": tx.at, "source": command.retry_of}
        about |= {"run_id": command.run_id, "position": position, "state": state}
        if legs_max is not None:  # a matrix finishes when its jobs do
            continue
        if tx.db.execute(_KEEP, about).rowcount == 0:  # a matrix job that was not copied
            continue
        tx.db.execute(_KEEP_VALUES, about)
        tx.record(command.run_id, "task_finished", task=task, state=state, reason=reason)

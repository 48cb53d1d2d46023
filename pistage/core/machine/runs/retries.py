"""Retries a finished run: copies its rows to a new run, and gives the "kept" tasks their results from the original.

A rollback is a retry of an older run that deploys to only one environment.

In the SQL, `:source` is the original run and `:run_id` is the retry. A "leg" is a matrix job. `late` holds the values
of a task's runtime expressions, and `late_state` says whether they are 'known' or still 'waiting'. The other columns
are described in schema.sql.
"""

from __future__ import annotations

import json
import shlex
from typing import Any, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine import commit_statuses, deployments, environment_scopes, task_results
from pistage.core.machine.deployments import pauses
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import ref_of
from pistage.core.machine.runs import (
    cancellation,
    concurrency,
    retry_options,
    states,
    uploaded_trees,
)
from pistage.core.machine.runs.artifacts_and_caches import copy_checkouts
from pistage.core.machine.runs.retry_admission import admit_retry
from pistage.core.machine.runs.rollback_skips import RollbackGraph, skip_for_rollback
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
from pistage.core.plans.plan import Plan
from pistage.core.reasons import ReasonCode
from pistage.core.values.stable_unicode import stable_repr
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
# Every task starts as pending, unless the plan skips it (`is_skip_planned = 1`). `:matrices` is the JSON list from
# `_matrices_to_copy`. The jobs of those matrices are copied too, so their runtime expressions are already 'known'. All
# others are evaluated again.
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
       CASE WHEN position IN (SELECT value FROM json_each(:matrices)) THEN 'known'
            WHEN late_state IS NOT NULL THEN 'waiting' END,
       IIF(reuse_state IS NULL, NULL, 'waiting'), slot, spec
FROM task
WHERE run_id = :source AND (leg_of IS NULL OR leg_of IN (SELECT value FROM json_each(:matrices))) ORDER BY position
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
_PLANNED_SKIPS = "SELECT name FROM task WHERE run_id = ? AND is_skip_planned = 1"
_IS_ROLLBACK = "SELECT 1 FROM deployment WHERE run_id = ? AND is_rollback"
# Lets a rollback go first: it leaves its concurrency group, and its priority exceeds that of any other run, even with
# the priorities of their queues added. Both queues and the other run can account for 3 * PRIORITY_MAX, hence the 4.
_GO_FIRST = (
    f"UPDATE run SET priority = {4 * limits.PRIORITY_MAX}, concurrency = NULL, concurrency_limit = 0 WHERE id = ?"
)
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


class _OriginalRun(NamedTuple):
    """The run that is retried: a row of the query `_SOURCE`."""

    name: str
    number: int
    state: str
    plan_json: str
    trigger_json: str
    repository_id: Any  # None for a run without a repository

    @property
    def title(self) -> str:
        return f"{self.name}#{self.number}"


def retry(tx: Transaction, command: c.RetryRun) -> dict[str, object]:
    """Create the retry of a run. A repeated request returns the original result and creates no second run."""
    earlier_result = load_idempotent_result(tx, command)
    if earlier_result is not None:
        run_id, number = earlier_result[0]
        return {"run_id": run_id, "number": number, "is_new": False}
    original = _load_original(tx, command.retry_of)
    name = original.name
    plan = _plan_to_repeat(tx, command, original)
    # `origin` has the retry's project and trust. `draft.plan` is `plan` as the project's current rules restrict it.
    origin, draft = admit_retry(tx, command, plan)
    number = take_numbers(tx, origin.project, name, 1)

    _copy_rows(tx, command, original, {"number": number} | _admitted_columns(origin, draft, plan))
    retry_options.adjust_copy(tx, command)
    tx.record(command.run_id, "run_submitted", name=name, number=number, owner=command.owner, retry_of=command.retry_of)
    _take_over_results(tx, command, origin.project, plan=plan, admitted_plan=draft.plan)
    _copy_kept_results(tx, command, stored_reason(tx, ReasonCode.KEPT.of(run=original.title)))
    _copy_deployments(tx, command, plan)
    copy_checkouts(tx, command)
    uploaded_trees.copy_to_retry(tx, command)
    states.settle(tx, command.run_id)  # queues or skips the pending tasks whose dependencies have ended

    # With `overflow: cancel-old`, the retry cancels the oldest runs of its concurrency group. It spares the runs that
    # deploy something newer than it does, and waits for them instead.
    newer_runs = concurrency.newer_deploying_runs(tx, command.run_id, command.retry_of)
    ref = ref_of(plan, original.repository_id)
    concurrency.cancel_excess(tx, origin.group_space, [plan.concurrency], f"{name}#{number}", ref, spared=newer_runs)
    store_idempotent_result(tx, command, [(command.run_id, number)])
    return {"run_id": command.run_id, "number": number, "is_new": True}


def _load_original(tx: Transaction, run_id: str) -> _OriginalRun:
    row = tx.db.execute(_SOURCE, (run_id,)).fetchone()
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no run {run_id}", hint="see pistage ps")
    return _OriginalRun(*row)


def _plan_to_repeat(tx: Transaction, command: c.RetryRun, original: _OriginalRun) -> Plan:
    """Return the plan of the original run. Raise PistageError if that run cannot be retried."""
    is_rollback = _has_newer_rules(tx) and _is_rollback(tx, command)
    may_be_unfinished = is_rollback and bool(command.rolls_back)  # only a new rollback may repeat an active run
    if not State(original.state).is_terminal and not may_be_unfinished:
        message = f"{original.title} is {original.state}: only a run that has ended is retried"
        raise PistageError(Code.CONFLICT, message, hint="cancel it first")
    plan: Plan = codec.from_json(Plan, original.plan_json)
    if plan.refusal:
        again = f"pistage run {shlex.quote(plan.name)}" if original.repository_id is None else "push a new commit"
        message = f"{original.title} has nothing to try again: {plan.refusal}"
        raise PistageError(Code.CONFLICT, message, hint=f"once that is fixed: {again}")
    if plan.remote is not None:
        uploaded_trees.refuse_if_expired(tx, command.retry_of, original.title)
    if is_rollback:  # it ignores its concurrency group and later edits of its pull request
        return replace(plan, concurrency=None)
    if plan.git is not None and commit_statuses.precedes_edit(tx, original.repository_id, plan.git):
        message = f"{original.title} was planned before its pull request was edited"
        raise PistageError(Code.CONFLICT, message, hint="retry the newest run of its commit, or push a new commit")
    return plan


def _copy_rows(tx: Transaction, command: c.RetryRun, original: _OriginalRun, run_columns: dict[str, object]) -> None:
    """Copy the original run and its tasks. `run_columns` has further parameters of `_COPY_RUN`."""
    depth = codec.from_json(Trigger, original.trigger_json).depth  # a retry does not reset the length of `after` chains
    trigger = codec.to_json(Trigger, Trigger(kind=Starter.RETRY, run_id=command.retry_of, depth=depth))
    both_runs = {"run_id": command.run_id, "at": tx.at, "source": command.retry_of}
    tx.db.execute(_COPY_RUN, both_runs | {"owner": command.owner, "trigger": trigger} | run_columns)
    tx.db.execute(_COPY_TASKS, both_runs | {"matrices": json.dumps(_matrices_to_copy(tx, command))})
    tx.db.execute(_COPY_LEGS, both_runs)


def _take_over_results(tx: Transaction, command: c.RetryRun, project: str, *, plan: Plan, admitted_plan: Plan) -> None:
    """Make the retry the run whose result counts in three places.

    These are the commit status, the baseline with which later runs compare their `paths`, and the occurrence of a
    schedule.
    """
    commit_statuses.claim(tx, project, command.run_id, plan.git, is_retry=True, retry=command)
    task_results.note_run(tx, command.run_id, admitted_plan, retry_of=command.retry_of)
    schedule_results.note_run(tx, command.run_id, plan, retry_of=command.retry_of)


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

    The "tests" of a deployment are the tasks after it that may use what it has deployed, such as a smoke test. A test
    is "stale" if its deployment is kept, but another deployment has since replaced it.
    """
    # `rollback` is the task that rolls back, if any. The other deployments are those that are not kept.
    rollback, other_deployments = deployments.note_retry(tx, command)
    stale_tests = deployments.tie_tests_to_kept(tx, command.run_id, plan)
    if _has_newer_rules(tx):
        # A kept matrix or call looks unfinished until `states.settle` is called. It must not be cancelled or skipped.
        stale_tests = [test for test in stale_tests if test.name not in command.kept]
    if rollback is None:
        # Without an environment and a run, the reason does not say which deployment replaced the kept one.
        cancellation.cancel_unstarted(tx, stale_tests, ReasonCode.TEST_SUPERSEDED.of(environment=None, run=None))
    else:
        _prepare_rollback(tx, command, rollback, other_deployments, stale_tests)


def _prepare_rollback(
    tx: Transaction,
    command: c.RetryRun,
    rollback: TaskKey,
    other_deployments: list[TaskKey],
    stale_tests: list[TaskKey],
) -> None:
    """Let a rollback run go first, and skip its tasks that have no part in the rollback."""
    graph = RollbackGraph(tx, command.run_id, rollback)
    to_skip = other_deployments + graph.uninvolved(stale_tests)
    if _has_newer_rules(tx):
        tx.db.execute(_GO_FIRST, (command.run_id,))
        if rollback.name not in command.kept:
            pauses.note_rollback(tx, rollback)
        to_skip += graph.unneeded_failures(command.retry_of, to_skip)
    skip_for_rollback(tx, rollback, list(dict.fromkeys(to_skip)))


def _matrices_to_copy(tx: Transaction, command: c.RetryRun) -> list[int]:
    """Return the positions of the matrix tasks whose jobs a retry can copy from the original run.

    The jobs can be copied only if no dependency of the matrix runs again. Each dependency must either retain its
    earlier result or be skipped by the plan. Other matrices must be expanded into jobs again.
    """
    planned_skips = [name for (name,) in tx.db.execute(_PLANNED_SKIPS, (command.retry_of,)).fetchall()]
    unchanged = {*command.kept, *planned_skips}
    rows = tx.db.execute(_MATRICES, (command.retry_of,)).fetchall()
    return [position for position, needs in rows if unchanged.issuperset(json.loads(needs))]


def _copy_kept_results(tx: Transaction, command: c.RetryRun, reason: str) -> None:
    """Give the tasks in `command.kept` their results from the original run."""
    # A rollback also keeps failed results. If such a task ran again and succeeded, it could change what is deployed.
    # Masters of older versions lack this rule, and `is_scoped` is false until they are gone.
    keeps_failures = _is_rollback(tx, command) and environment_scopes.is_scoped(tx.db)
    rows = {name: row for name, *row in tx.db.execute(_KEEPABLE, (command.retry_of, keeps_failures)).fetchall()}
    for task in command.kept:
        if task not in rows:
            raise PistageError(Code.CONFLICT, f"task {stable_repr(task)} did not succeed there, so it cannot be kept")
        position, state, legs_max = rows[task]
        if legs_max is not None:  # a matrix finishes when its jobs do
            continue
        parameters = {"reason": reason, "at": tx.at, "source": command.retry_of}
        parameters |= {"run_id": command.run_id, "position": position, "state": state}
        if tx.db.execute(_KEEP, parameters).rowcount == 0:  # a matrix job that was not copied
            continue
        tx.db.execute(_KEEP_VALUES, parameters)
        tx.record(command.run_id, "task_finished", task=task, state=state, reason=reason)

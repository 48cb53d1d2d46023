"""Tracks which runs determine the commit statuses that are posted to the Git provider.

A status is identified by its repository, commit and `context`, which is its name at the provider. Several refs can
point to the same commit, so a status has one row in `commit_status` for each ref and event. For example, a push to a
branch and the branch's pull request have one row each. A new run "claims" its row in the transaction that creates the
run, and so replaces the row's previous run.

A row with `is_final = 0` still has to be posted. `posted` describes what was last posted, and `problem` is the error
if posting failed.

A run has "passed" if it succeeded, or if it was cancelled when only deployments were left (`is_undeployed`). A run in
which somebody had a debug shell (`debugged`) has never passed.

Comparisons with `versions` keep the behavior of older masters until every master supports the newer one.
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import pull_comments
from pistage.core.machine.changed_subjects import Subject
from pistage.core.machine.deployments.conditions import PAUSES, WAITING
from pistage.core.machine.environment_approvers import IS_GATED
from pistage.core.machine.history import details
from pistage.core.machine.masters import command_version
from pistage.core.machine.meta import COMMAND_VERSION
from pistage.core.machine.outcome import Transaction
from pistage.core.model import State
from pistage.core.plans.git import BRANCHES, GitEvent, GitFacts, PullRequest
from pistage.core.reasons import ReasonCode
from pistage.core.repositories import approval_gates
from pistage.core.repositories.settings import ForgeKind
from pistage.core.repositories.statuses import context_of, rank_of, source_ref_of
from pistage.core.wording import UNCHANGED_IN_TEXT

# --- SQL that other modules use too ---
# Some flags, such as `run.is_untrusted` and `task.may_fail`, are NULL when they are false.

#: SQL expression: whether the ref of a `commit_status` row still points to that row's commit.
IS_AT_HEAD: Final = """EXISTS (SELECT 1 FROM head WHERE (head.repository_id, head.ref, head.commit_id)
  = (commit_status.repository_id, commit_status.ref, commit_status.commit_id))"""
#: SQL expression: a new value for `posted` that causes every status to be posted again. With older masters, it is ''.
#: The first line of `posted` is the run's own status, and each further line is the status of a deployment. Such a line
#: ends with the status's name, as in `pending DESCRIPTION Deploy to prod: Pistage/ci`.
#: - `substr` drops the first line, which is the text before the first newline (`char(10)`).
#: - The lines of deployments are kept, so that a pending deployment status can still be ended.
#: - `replace` puts a question mark before the status's name, which starts with "Pistage". The line then equals no real
#:   status, and so looks outdated.
UNPOSTED: Final = f"""IIF({COMMAND_VERSION} < {versions.HELD_DEPLOYMENTS_SINCE}, '',
  replace(substr(posted, instr(posted || char(10), char(10))), ': Pistage', ': ?Pistage'))"""
#: SQL expression: whether `paths` has skipped `task`. A reason is stored as a marker character followed by JSON, or by
#: earlier releases as plain text.
IS_UNCHANGED: Final = f"""IIF(json_valid(substr(task.reason, 2)),
  json_extract(substr(task.reason, 2), '$.code') IS '{ReasonCode.UNCHANGED}', {UNCHANGED_IN_TEXT})"""

# A task that calls another pipeline "may fail" too if one of its members has failed, so that the failure counts once.
_MAY_FAIL: Final = """task.may_fail
    OR task.call_kind IS NOT NULL AND EXISTS (
      SELECT 1 FROM task AS member
      WHERE member.run_id = task.run_id AND member.call_of = task.position AND member.state IN ('failed', 'lost'))"""
# The task had an attempt, or it is a matrix (it has `legs_max`) and one of its jobs ("legs") had one.
_HAS_ATTEMPTS: Final = """task.attempts > 0
    OR task.legs_max IS NOT NULL AND EXISTS (
      SELECT 1 FROM task AS leg WHERE leg.run_id = task.run_id AND leg.leg_of = task.position AND leg.attempts > 0)"""
# The task is a matrix with a job that was cancelled, or that failed and was not allowed to.
_HAS_BAD_JOB: Final = """task.legs_max IS NOT NULL AND EXISTS (
    SELECT 1 FROM task AS leg WHERE leg.run_id = task.run_id AND leg.leg_of = task.position
    AND (leg.state = 'cancelled'
      OR leg.state IN ('failed', 'lost') AND leg.may_fail IS NULL))"""
# The plan skipped the task (1, as opposed to a skip at run time), because `paths` found that it had passed before.
_HAS_PASSED_BEFORE: Final = f"task.is_skip_planned = 1 AND {IS_UNCHANGED}"
# A newer deployment has taken the place of the task's.
_IS_SUPERSEDED: Final = "deployment.state IS 'superseded'"
# The same, once all masters know that the status may ignore such a deployment even if it needed no approval.
_IS_REPLACED: Final = f"{_IS_SUPERSEDED} AND {COMMAND_VERSION} >= {versions.HELD_DEPLOYMENTS_SINCE}"
#: Selects the `CheckedTask` fields of a run's tasks. A matrix task represents all of its jobs.
CHECKED_TASKS: Final = f"""
SELECT task.name, task.state, task.reason, task.needs,
  {_MAY_FAIL} AS may_fail,
  {_HAS_PASSED_BEFORE} AS has_passed_before,
  {_HAS_ATTEMPTS} AS has_run,
  deployment.environment,
  deployment.begun_at IS NOT NULL AS has_begun,
  deployment.is_rollback,
  approval.state AS approval,
  {IS_GATED} AS is_gated,
  {_IS_SUPERSEDED} AS is_superseded,
  {_HAS_BAD_JOB} AS has_bad_leg,
  IIF(deployment.state IN {WAITING}, {PAUSES}, '') AS pauses,
  {_IS_REPLACED} AS is_replaced,
  task.is_skip_planned OR task.run_when = 'failure' AS is_optional,
  (SELECT name FROM task AS call WHERE call.run_id = task.run_id AND call.position = task.call_of) AS caller,
  IIF(task.is_skip_planned, NULL, task.run_when) AS "when"
FROM task LEFT JOIN deployment USING (run_id, position) LEFT JOIN approval USING (run_id, position)
WHERE task.run_id = ? AND task.leg_of IS NULL ORDER BY task.position
"""

#: SQL expression: whether a `run` row is a trusted run with deployments, whose status depends on its tasks.
HAS_DEPLOYMENTS: Final = "(run.is_untrusted IS NULL AND EXISTS (SELECT 1 FROM deployment WHERE run_id = run.id))"
#: Finds the run that has claimed a `commit_status` row, and selects the pull request that is stored in the run's plan,
#: as JSON. If that run was deleted, it selects the pull request's current state. `claim_key` builds the parameters:
#: - ?1 is the repository's id, ?2 the commit, ?3 the context, ?4 the ref and ?5 the event. They identify the row.
#: - ?6 is the pull request's own ref.
CLAIMED_FOR: Final = """
SELECT IIF(run.id IS NULL, (SELECT head.pull_request FROM head WHERE head.repository_id = ?1 AND head.ref = ?6),
  json_extract(run.plan, '$.git.pull_request'))
FROM commit_status LEFT JOIN run ON run.id = run_id
WHERE commit_status.repository_id = ?1 AND commit_id = ?2 AND context = ?3 AND ref = ?4 AND event = ?5
"""

# --- SQL for claiming a status ---

#: Selects the id of a run's repository, if that is at a Git provider.
_REPOSITORY_AT_PROVIDER: Final = """
SELECT repository.id FROM run JOIN repository ON repository.id = repository_id WHERE run.id = ? AND forge != ''
"""
_IS_AT_GITLAB: Final = f"""
SELECT 1 FROM repository JOIN forge ON (forge.project, forge.name) = (repository.project, repository.forge)
WHERE repository.id = ? AND json_extract(forge.spec, '$.kind') = '{ForgeKind.GITLAB}'
"""
_REF_EXISTS: Final = "SELECT 1 FROM head WHERE repository_id = ? AND ref = ?"
_IS_ROLLBACK: Final = "SELECT 1 FROM deployment WHERE run_id = ? AND is_rollback"
# A retry takes over the status only if the pull request's base branch is unchanged. It has the Git context of the
# original run, so it proves nothing about a new base.
_CLAIM: Final = f"""
INSERT INTO commit_status (repository_id, commit_id, context, ref, event, base, source_ref, run_id, rank, is_final,
                           posted, problem)
VALUES (:repository_id, :commit, :context, :ref, :event, :base, :source_ref, :run_id, :rank, 0, '', '')
ON CONFLICT (repository_id, commit_id, context, ref, event) DO UPDATE
SET base = :base, source_ref = :source_ref, run_id = :run_id, rank = :rank, is_final = 0, problem = '',
  posted = {UNPOSTED}
WHERE NOT :is_retry OR base = :base
"""
_IS_SAME_STATUS: Final = "repository_id = :repository_id AND commit_id = :commit AND context = :context"

# --- SQL for posting and forgetting statuses ---

#: Selects the repository of a run's status, but only if the stored `problem` differs from the given one.
_REPOSITORY_IF_PROBLEM_DIFFERS: Final = """
SELECT project, name FROM commit_status JOIN repository ON repository.id = repository_id
WHERE run_id = ? AND commit_status.problem != ?
"""
_RECORD_POSTING: Final = (
    "UPDATE commit_status SET posted = COALESCE(?, posted), problem = ?, is_final = ? WHERE run_id = ?"
)
#: SQL expression: whether the run of a `commit_status` row still exists.
_RUN_EXISTS: Final = "EXISTS (SELECT 1 FROM run WHERE run.id = run_id)"
#: Matches the rows that a ref has left behind at its previous commit.
_IS_AT_OLD_COMMIT: Final = "repository_id = ? AND commit_id = ? AND ref = ?"
#: Marks these rows for posting again, if the row's run did not succeed and another run contributes to the same status.
_REPOST_AT_OLD_COMMIT: Final = f"""
UPDATE commit_status SET is_final = 0, posted = {UNPOSTED} WHERE {_IS_AT_OLD_COMMIT}
AND EXISTS (SELECT 1 FROM run WHERE run.id = run_id AND state != 'succeeded')
AND EXISTS (SELECT 1 FROM commit_status AS other WHERE other.run_id != commit_status.run_id AND
  (other.repository_id, other.commit_id, other.context)
  = (commit_status.repository_id, commit_status.commit_id, commit_status.context))
"""
#: Deletes a run's rows in any of three cases: older masters keep no failures (`:forgets_failures`), the ref has moved
#: to another commit, or the run passed without a debug shell.
_FORGET_RUN: Final = f"""
DELETE FROM commit_status WHERE run_id = :run_id AND (:forgets_failures OR NOT {IS_AT_HEAD}
  OR (SELECT (state = 'succeeded' OR is_undeployed) AND debugged IS NULL FROM run WHERE id = :run_id))
"""
#: Marks a repository's statuses for posting again, if posting failed and their refs still point to their commits.
_RETRY_FAILED_POSTINGS: Final = (
    f"UPDATE commit_status SET is_final = 0 WHERE repository_id = ? AND problem != '' AND {IS_AT_HEAD}"
)

# --- SQL for `run.failed_before`, the tasks that failed in earlier runs of the same commit ---

#: Selects a run's `failed_before`. There is no row unless the run is trusted and has deployments.
_FAILED_BEFORE: Final = f"SELECT failed_before FROM run WHERE id = ? AND {HAS_DEPLOYMENTS}"
#: Selects the other runs with the same commit, pipeline file, ref and event as the new run ?1. It selects none if the
#: project has no deployments.
_EARLIER_RUNS: Final = """
SELECT run.id FROM run AS new JOIN run INDEXED BY run_by_commit
USING (project, git_commit, git_file, repository_id, git_ref, git_event)
WHERE new.id = ?1 AND run.id != ?1 AND EXISTS (SELECT 1 FROM deployment WHERE deployment.project = new.project)
"""
#: Records for the run ?1 that any task may have failed, unless one of `_EARLIER_RUNS` has passed.
_MARK_UNLESS_EVER_PASSED: Final = f"""
UPDATE run SET failed_before = '["{approval_gates.ANY_TASK}"]' WHERE id = ?1
AND NOT EXISTS ({_EARLIER_RUNS} AND (run.state = 'succeeded' OR run.is_undeployed) AND run.debugged IS NULL)
"""
#: The same for a run that claims the row of a deleted run. That run did not pass, or its row would be gone too.
_MARK_IF_AFTER_DELETED_RUN: Final = f"""
UPDATE run SET failed_before = '["{approval_gates.ANY_TASK}"]' WHERE id = :run_id AND EXISTS (
  SELECT 1 FROM commit_status WHERE {_IS_SAME_STATUS} AND ref = :ref AND event = :event AND NOT {_RUN_EXISTS})
"""


class _CheckedRun(NamedTuple):
    """What is needed to compute the commit status of a run that has deployments."""

    tasks: list[approval_gates.CheckedTask]
    failed_before: set[str]  # the names of the tasks that failed in earlier runs of the same commit


def claim(
    tx: Transaction,
    project: str,
    run_id: str,
    git: GitFacts | None,
    *,
    is_retry: bool = False,
    retry: c.RetryRun | None = None,
) -> None:
    """Make a new run count towards the commit status that is posted to the Git provider.

    The new run replaces any older run with the same commit, ref and pipeline file. It inherits the tasks that have
    failed for that commit, and the comments on the commit's pull requests become outdated.

    For a retry, pass both `is_retry` and `retry`. The flag keeps the run from claiming the status of a pull request
    whose base has changed. The command shows whether the run is a rollback.
    """
    if git is None:
        return
    tx.subjects.append(Subject("repository", project, git.repository))  # announces that the repository has changed
    if git.event is GitEvent.PULL_REQUEST_CLOSED:  # the run checks neither the default branch nor the pull request
        return
    is_scheduled = git.event is GitEvent.SCHEDULE
    if _is_by_ref(tx) and not is_scheduled:
        _inherit_failures(tx, run_id)
    repository = tx.db.execute(_REPOSITORY_AT_PROVIDER, (run_id,)).fetchone()
    if repository is None:
        return
    (repository_id,) = repository
    if git.event in {GitEvent.PUSH, GitEvent.PULL_REQUEST}:
        pull_comments.mark_outdated(tx, repository_id, git.commit)
    if _gets_no_status(tx, repository_id, git, retry):
        return
    row: dict[str, object] = {
        "repository_id": repository_id,
        "commit": git.commit,
        "context": context_of(git),
        "ref": git.ref,
        "event": git.event,
        "base": git.pull_request.base if git.pull_request else "",
        "source_ref": source_ref_of(git),  # the ref under which GitLab gets the status
        "run_id": run_id,
        "rank": rank_of(git),  # how trusted the run is; see `_claim_alone`
        "is_retry": is_retry,
    }
    if not _is_by_ref(tx):
        _claim_alone(tx, row)
    elif not is_scheduled:  # a schedule could use up the 1,000 statuses that GitHub allows per commit and name
        tx.db.execute(_MARK_IF_AFTER_DELETED_RUN, row)
        tx.db.execute(_CLAIM, row)


def precedes_edit(tx: Transaction, repository_id: str, git: GitFacts) -> bool:
    """Return whether a run's pull request was edited, and a newer run for the edited version now holds the status.

    An edit changes the title, draft state or labels. For example, a draft passes with few checks, is marked as ready,
    and then fails. A retry of the draft's run would replace that failure with a pass.
    """
    own = git.pull_request
    if own is None or command_version(tx.db) < versions.PULL_REQUEST_EDITS_SINCE:
        return False
    row = tx.db.execute(CLAIMED_FOR, claim_key(repository_id, git, own)).fetchone()
    claimed_for = None if row is None else row[0]
    return is_edited_since(own, claimed_for)


def claim_key(repository_id: str, git: GitFacts, own: PullRequest) -> tuple[str, ...]:
    """Return the parameters of `CLAIMED_FOR` for a run of the pull request `own`."""
    return repository_id, git.commit, context_of(git), git.ref, git.event, own.ref


def is_edited_since(own: PullRequest, claimed_for: str | None) -> bool:
    """Return whether the pull request in `claimed_for` is an edited version of `own`, the one that a run has seen.

    `claimed_for` is the JSON that `CLAIMED_FOR` selected, or None if it found nothing.
    """
    newest: PullRequest = codec.from_json(PullRequest, claimed_for) if claimed_for else own
    if newest.number != own.number:
        return False
    edited = own.with_edits_of(newest)  # takes over the title, the draft state and the labels
    return edited != own


def note_rollback(tx: Transaction, run_id: str) -> None:
    """Prevent a successful rollback from giving a passing commit status to a commit that never passed.

    A rollback skips the other environments and their tests, so a successful rollback proves nothing about the commit.
    Unless an earlier run passed, every task is recorded as having failed before. A task that the rollback skips then
    fails the status. This matters with older masters, which still give a rollback a status; see `_gets_no_status`.
    """
    tx.db.execute(_MARK_UNLESS_EVER_PASSED, (run_id,))


def note_cancelled(tx: Transaction, run_id: str) -> None:
    """Flag a cancelled run as `is_undeployed` if everything passed except deployments that never ran.

    The status that is posted to the Git provider ignores such deployments. Storing the flag lets run lists show the
    same result without loading each run's tasks.
    """
    run = _load_checked_run(tx, run_id)
    if run is None:
        return
    # A "gate" is a deployment for which approval was requested. The check gives the state and the reason of the run
    # without the gates that never ran. A plain success has an empty reason.
    if approval_gates.check_without_gates(run.tasks, run.failed_before) == (State.SUCCEEDED, ""):
        tx.db.execute("UPDATE run SET is_undeployed = 1 WHERE id = ?", (run_id,))


def record(tx: Transaction, command: c.RecordStatus) -> dict[str, object]:
    """Record whether a run's commit status was posted to the Git provider, with the error if posting failed."""
    problem = command.problem[: limits.REASON_CHARS_MAX]
    changed_repository = tx.db.execute(_REPOSITORY_IF_PROBLEM_DIFFERS, (command.run_id, problem)).fetchone()
    if changed_repository is not None:
        tx.subjects.append(Subject("repository", *changed_repository))
    tx.db.execute(_RECORD_POSTING, (command.posted, problem, command.is_final, command.run_id))
    return {}


def record_ref_moved(tx: Transaction, repository_id: str, ref: str, commit: str) -> None:
    """Update the statuses of `commit` after the branch, tag or pull request `ref` has moved to another commit.

    Several refs can contribute a run to one commit's status. If the run from `ref` was deleted or cancelled, or failed
    before it started, only the runs from other refs count from now on. This function marks the status for posting
    if that run did not succeed and another run contributes, and leaves the exact decision to the code that posts it.
    """
    if _is_by_ref(tx):
        left_behind = (repository_id, commit, ref)
        tx.db.execute(f"DELETE FROM commit_status WHERE {_IS_AT_OLD_COMMIT} AND NOT {_RUN_EXISTS}", left_behind)
        tx.db.execute(_REPOST_AT_OLD_COMMIT, left_behind)


def forget_run(tx: Transaction, run_id: str) -> None:
    """Delete the records that tie a run to commit statuses, because the run is about to be deleted.

    The record of a failed run is retained while the run's branch or other ref still points to the commit. Deleting the
    run thus does not remove the failure from the commit's status.
    """
    tx.db.execute(_FORGET_RUN, {"run_id": run_id, "forgets_failures": not _is_by_ref(tx)})


def try_again(tx: Transaction, repository_id: str) -> bool:
    """Try again to post the commit statuses that the masters gave up on, because the repository's credentials have
    changed.

    Only the statuses of current refs are retried, and the comments on pull requests. Return whether there were any.
    """
    has_comments = pull_comments.try_again(tx, repository_id)
    has_statuses = _is_by_ref(tx) and tx.db.execute(_RETRY_FAILED_POSTINGS, (repository_id,)).rowcount > 0
    return has_statuses or has_comments


def _gets_no_status(tx: Transaction, repository_id: str, git: GitFacts, retry: c.RetryRun | None) -> bool:
    """Return whether a run must get no commit status.

    A rollback gets none, because its result says nothing about its commit. Before `PAUSES_SINCE`, that rule applied
    only on GitLab.

    On GitLab, a manual run gets none either, nor does the run of a tag that has the name of a branch. GitLab has no
    optional statuses: all statuses of a commit and a ref name form the pipeline that a merge requires.
    """
    if command_version(tx.db) < versions.ENVIRONMENT_RULES_SINCE:
        return False
    # A rollback is created as a retry with `rolls_back`. An ordinary retry of a rollback is a rollback too.
    is_rollback = retry is not None and (retry.rolls_back or tx.db.execute(_IS_ROLLBACK, (retry.retry_of,)).fetchone())
    if is_rollback and command_version(tx.db) >= versions.PAUSES_SINCE:
        return True
    is_tag_named_like_branch = (
        git.is_of_tag and tx.db.execute(_REF_EXISTS, (repository_id, BRANCHES + git.tag)).fetchone()
    )
    must_not_decide_merge = git.event is GitEvent.MANUAL or bool(is_rollback or is_tag_named_like_branch)
    return must_not_decide_merge and tx.db.execute(_IS_AT_GITLAB, (repository_id,)).fetchone() is not None


def _inherit_failures(tx: Transaction, run_id: str) -> None:
    """Set a new run's `failed_before` to the tasks that remained failed after the previous run of the same commit."""
    previous = tx.db.execute(f"{_EARLIER_RUNS} ORDER BY run.id DESC LIMIT 1", (run_id,)).fetchone()
    if previous is None:
        return
    (previous_id,) = previous
    run = _load_checked_run(tx, previous_id)
    if run is None:
        return
    still_failed = approval_gates.failed_after(run.tasks, run.failed_before)
    tx.db.execute("UPDATE run SET failed_before = ? WHERE id = ?", (json.dumps(still_failed), run_id))


def _load_checked_run(tx: Transaction, run_id: str) -> _CheckedRun | None:
    """Load a run's tasks and earlier failures. Return None unless the run is trusted and has deployments."""
    row = tx.db.execute(_FAILED_BEFORE, (run_id,)).fetchone()
    if row is None:
        return None
    details.unpack(tx.db, run_id)  # if the run's history is compacted, restore its tasks to their table
    tasks = [approval_gates.CheckedTask(*one) for one in tx.db.execute(CHECKED_TASKS, (run_id,))]
    (failed_before,) = row
    return _CheckedRun(tasks, set(json.loads(failed_before)))


def _is_by_ref(tx: Transaction) -> bool:
    """Return whether each ref contributes its own run to a status. For older masters, see `_claim_alone`."""
    return command_version(tx.db) >= versions.RESULTS_SINCE


def _claim_alone(tx: Transaction, row: dict[str, object]) -> None:
    """Make one run the sole source of a commit status, as older masters (command version 4) do.

    `row` describes the run and the status. Nothing changes if a more trusted run already provides the status. A run of
    the default branch is the most trusted, and a fork's run is the least trusted.
    """
    tx.db.execute(f"DELETE FROM commit_status WHERE {_IS_SAME_STATUS} AND rank <= :rank", row)
    if tx.db.execute(f"SELECT 1 FROM commit_status WHERE {_IS_SAME_STATUS}", row).fetchone() is None:
        tx.db.execute(_CLAIM, row)

"""Requests approval for a task once nothing else blocks it. The task stays pending until the approval is decided.

For example, Ada pushes a commit whose task has `approve`, and uses a secret with `approved_by: [ada, bob]`:

- Ada is a "starter": she caused the run, so she is not an independent approver, and Bob must approve. Starters are
  found from the run's "causes", which are the pushes that led to it.
- The request's "terms" record who may approve according to the pipeline file, the task's secrets, and the starters.
- The list `[ada, bob]` is a "demand": a further list of allowed approvers, from a secret or the task's environment.

`hold_back` stores the request. The Git provider may report a push only later, so `review` updates the request whenever
more is known. If a starter stays unknown, the task may need two approvers: see `second_approver`.

A check of `command_version` enables a behavior only once all masters have it, so that they all store the same rows.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from pistage.core import codec, limits
from pistage.core.access import UserKind
from pistage.core.approvals import (
    ENVIRONMENT,
    ApprovalState,
    ApprovalTerms,
    Approver,
    approve_command,
    needs_second_person,
    satisfies_approved_by,
    waiting_text,
)
from pistage.core.commands import RetryRun, versions
from pistage.core.machine import notices
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.deployments import WAITING
from pistage.core.machine.environment_approvers import APPROVERS, ENVIRONMENT_DEMAND
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.repository_runs import APPROVAL_POSITION
from pistage.core.machine.runs import approver_pools, second_approver, secret_versions
from pistage.core.machine.runs.debug_marks import load_mark
from pistage.core.machine.runs.initiators import Starters, causes_of, note_causes, starters_of, starters_of_rollback
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.machine.secret_values import values_for_task
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.machine.strictness import is_strict
from pistage.core.missing_approvers import ApproverPool
from pistage.core.plans.approvals import Approval
from pistage.core.plans.build_options import push_logins_of
from pistage.core.plans.plan import Task
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.secrets import PUSH_LOGIN, SecretRule, name_of_value, stored_name_of
from pistage.core.reasons import ReasonCode
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.value import replace

#: Selects whether any user is a human, as opposed to a service account.
HAS_PEOPLE: Final = f"SELECT EXISTS (SELECT 1 FROM user WHERE kind <> '{UserKind.SERVICE}')"
#: Selects the rows for `demands_in`: the name and the rule of each secret. ?1 is the project, ?2 is a JSON list of
#: secret names, and ?3 and ?4 are the run id and the position of the task that uses them. `values_for_task` pairs each
#: name (`asked.value`) with the row of `secret` that applies to this task.
RULES: Final = f"SELECT asked.value, rule FROM {values_for_task('?1', '?2', '?3', '?4')} ORDER BY 1"
#: SQL from FROM onwards: the approvals in `:state` of all runs for the same fork commit as `:run_id`. The alias `one`
#: is the run `:run_id`, and `run` is each run of that commit. In such runs, the first task (`APPROVAL_POSITION`) stands
#: for the approval of the commit.
OF_SAME_COMMIT: Final = f"""
FROM run AS one JOIN run ON run.project = one.project AND run.git_commit = one.git_commit
  AND run.repository_id = one.repository_id AND run.git_ref = one.git_ref AND run.needs_approval
JOIN approval ON approval.run_id = run.id AND approval.position = {APPROVAL_POSITION}
WHERE one.id = :run_id AND approval.state = :state ORDER BY run.id
"""


class ApprovalReview(NamedTuple):
    """The current approval requirements of a task: who may decide, whether two approvers are needed, and the wait
    reason to display.
    """

    terms: ApprovalTerms
    starters: Starters
    takes_two: bool
    reason: str
    demands: dict[str, tuple[str, ...]]


# --- Requesting an approval ---


class _Request(NamedTuple):
    """A row of the `_REQUEST` query."""

    state: str
    environment_approvers: str  # JSON list of the environment's approvers at the time of the request
    approver: str | None  # JSON of the `Approver` who decided, if any


def hold_back(tx: Transaction, key: TaskKey, first: TaskKey) -> bool:
    """Return whether the task `key`, which is otherwise ready to run, must wait for approval.

    The task needs approval if it has `approve`, or deploys to an environment with approvers. The first call requests
    the approval. A later call replaces or drops a request that does not meet the environment's current rule. If
    only a secret changes, the request stays until somebody tries to approve it.

    All runs of a fork's commit share one approval, so a run takes over the approval that another of them has received.

    The message for approvers may be a template that is evaluated during the run. The evaluated text is then read from
    `first`, which is `key` itself or, for a matrix, the job that would be queued first.
    """
    approvers = _environment_approvers(tx.db, key.id)
    change = ""  # why an existing request is outdated
    row = tx.db.execute(_REQUEST, key.id).fetchone()
    if row is not None:
        request = _Request(*row)
        if approvers is not None:
            change = _why_outdated(tx, key, approvers, request)
        if not change:  # the existing request still stands
            return bool(request.state != ApprovalState.APPROVED)
        change = _discard_outdated(tx, key, change)
    task = _load_task_with_approval(tx.db, key.id)
    if task is None or (task.approval is None and not approvers):
        return False
    approval = task.approval or Approval()
    of_same_commit = {"run_id": key.run_id, "task": key.name, "state": ApprovalState.APPROVED}
    if approval.is_of_fork and tx.db.execute(_COPY_COMMIT_APPROVAL, of_same_commit).rowcount:
        return False
    message = _evaluated_message(tx.db, task, first) or approval.message
    _create_request(tx, key, task, approval, f"Asked again: {change}. {message}".strip() if change else message)
    return True


def ask_again(tx: Transaction, key: TaskKey, change: str) -> None:
    """Replace a task's pending approval request with a new one.

    The new message starts with `change`, which explains why.
    """
    [(message,)] = tx.db.execute(_DELETE_REQUEST, key.id).fetchall()
    task = _load_task_with_approval(tx.db, key.id)
    if task is None:
        raise PistageError(Code.CONFLICT, f"{change}, and the plan of the task is damaged", hint="cancel the run")
    _create_request(tx, key, task, task.approval or Approval(), f"Asked again: {change}. {message}".strip())


def ask_admin(tx: Transaction, key: TaskKey, message: str, *, by: tuple[str, ...] = ("role:admin",)) -> None:
    """Make a task wait until one of the users in `by`, by default a project admin, confirms that it may proceed.

    The request shows `message`, and replaces any existing approval request of the task. Unlike an approval that the
    pipeline file requires, this confirmation gives the task no access to secrets. The approvers of the task's
    environment do not apply to it.
    """
    tx.db.execute(_DELETE_REQUEST, key.id).fetchall()
    _create_request(tx, key, task=None, approval=Approval(by=by, allows_self=True), message=message)


def withdraw(tx: Transaction, key: TaskKey) -> None:
    """Withdraw the pending approval request of a task that is finishing."""
    tx.db.execute(_WITHDRAW, (tx.at, *key.id))


def may_fail_unapproved(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a task or matrix job has `may_fail` and has not yet received an approval that it requires.

    The failure of such a task must not let its dependents run, as that would bypass the approval.
    """
    if (row := db.execute(_APPROVAL_POSITION_IF_MAY_FAIL, key.id).fetchone()) is None:
        return False
    (approval_position,) = row
    holder_id = (key.run_id, approval_position)
    if (request := db.execute(_REQUEST_STATE, holder_id).fetchone()) is not None:
        (state,) = request
        return bool(state != ApprovalState.APPROVED)
    # No approval has been requested, so look up whether the task needs one.
    task = _load_task_with_approval(db, holder_id)
    return task is not None and (task.approval is not None or bool(_environment_approvers(db, holder_id)))


def _why_outdated(tx: Transaction, key: TaskKey, approvers: tuple[str, ...], request: _Request) -> str:
    """Explain why a deployment's approval request does not meet the rule of its environment, or return "" if it does.

    `approvers` are the environment's current approvers. To check an approved request, this function first updates its
    stored terms with `review`.
    """
    is_same_rule = set(approvers) == set(json.loads(request.environment_approvers))
    change = "" if is_same_rule else "the approvers of the environment have changed"
    if request.state == ApprovalState.WAITING:
        return change
    if request.state != ApprovalState.APPROVED or not approvers:
        return ""
    # The request was approved. It stands only if its approver satisfies the current rule.
    tx.db.execute(_APPLY_ENVIRONMENT_RULE, key.id)
    approver = codec.from_json_or_none(Approver, request.approver or "")
    current = review(tx, key)
    if approver is None or not satisfies_approved_by(approver, current.terms, approvers):
        return change or "the approver turned out to have started the run"
    # If the task takes two approvers, only the second was checked just now. The first was checked against the earlier
    # rule, so any change of the rule needs a new request.
    return change if current.takes_two else ""


def _discard_outdated(tx: Transaction, key: TaskKey, change: str) -> str:
    """Delete a request that `change` has made outdated, and return all changes that the next request must mention.

    The next request covers the current values of the task's secrets, so it also mentions the secrets that have changed.
    """
    change_of_secrets = secret_versions.change_of(tx.db, key)
    tx.db.execute(_DELETE_REQUEST, key.id).fetchall()
    return "; ".join(filter(None, (change, change_of_secrets)))


def _create_request(tx: Transaction, key: TaskKey, task: Task | None, approval: Approval, message: str) -> None:
    """Store a new approval request, and announce it. `task` is None for `ask_admin`."""
    project, pipeline, number = tx.db.execute(_RUN, (key.run_id,)).fetchone()
    secrets = _secrets_of(tx, project, task) if task else set()
    mark = load_mark(tx.db, key.run_id)  # users who opened a debug shell in the run count as its starters
    terms = ApprovalTerms(
        by=approval.by,
        allows_self=approval.allows_self,
        starters=tuple(sorted(mark.by if mark else ())),
        secrets=tuple(sorted(secrets)),
        is_of_fork=approval.is_of_fork,
    )
    message = shortened(message, limits.APPROVAL_TEXT_CHARS_MAX)
    until = tx.at + round(1000 * approval.timeout_s)
    approvers = None if task is None else _environment_approvers(tx.db, key.id)
    terms_json = codec.to_json(ApprovalTerms, terms)
    approvers_json = None if approvers is None else codec.canonical_json(approvers)
    tx.db.execute(_INSERT_REQUEST, (*key.id, project, key.name, tx.at, until, message, terms_json, approvers_json))
    secret_versions.record_secret_versions(tx.db, key)
    _announce(tx, key, project, message, command=approve_command(project, pipeline, number, key.name))


def _announce(tx: Transaction, key: TaskKey, project: str, message: str, *, command: str) -> None:
    """Review a new request, record its event and send notifications. `command` is the CLI command that approves it."""
    asked = review(tx, key)
    is_explained = command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE  # every master must store the same event
    shortage = shortage_of(tx, project, asked) if is_explained else ""
    explanation = "; ".join(filter(None, (asked.reason, shortage)))
    approvals = 2 if asked.takes_two else 1
    reason = stored_reason(tx, ReasonCode.APPROVAL_PENDING.of(message=explanation, approvals=approvals))
    tx.record(key.run_id, "approval_asked", task=key.name, reason=reason, message=message, command=command)
    notices.approval_asked(tx, key)


def _load_task_with_approval(db: sqlite3.Connection, task_id: tuple[str, int]) -> Task | None:
    """Load a task's definition from the run's plan, to look up its approval settings.

    Return None if the task cannot have an approval. A corrupt definition also gives None, which is safe because such a
    task is never assigned to an agent.
    """
    row = db.execute(_SPEC_WITH_APPROVAL, task_id).fetchone()
    task: Task | None = None if row is None else codec.from_json_or_none(Task, row[0])
    return task


def _environment_approvers(db: sqlite3.Connection, task_id: tuple[str, int]) -> tuple[str, ...] | None:
    """Return the approvers of the environment that a task has yet to deploy to. They are empty if it needs none.

    Return None if the task has no pending deployment, or if not all masters support the rules of environments.
    """
    row = db.execute(_ENVIRONMENT_APPROVERS, task_id).fetchone()
    if row is None or command_version(db) < versions.ENVIRONMENT_RULES_SINCE:
        return None
    (approvers_json,) = row
    return tuple(json.loads(approvers_json))


def _evaluated_message(db: sqlite3.Connection, task: Task, first: TaskKey) -> str:
    """Return the message for a task's approvers, if the message is a template evaluated during the run.

    Return "" for any other message. `first` identifies the task that stores the evaluated text: `task` itself or, for a
    matrix, one of its jobs.
    """
    row = db.execute(_RUNTIME_VALUES, first.id).fetchone()
    if row is None:
        return ""
    late, spec = row
    job: Task = codec.from_json(Task, spec) if task.variants else task
    values: list[str] = json.loads(late)
    for expression, value in zip(job.late, values, strict=False):
        if expression.kind is LateKind.MESSAGE:
            return value
    return ""


def _secrets_of(tx: Transaction, project: str, task: Task) -> set[str]:
    """Return the stored secrets that a task uses, including the logins with which it pushes images."""
    jobs = task.variants or (task,)  # a matrix can have several definitions (`variants`) that its jobs run
    names = {stored_name_of(use.name) for job in jobs for use in job.secret_uses()}
    names = {name for name in names if ":" not in name}  # internal secrets have a prefix such as `given:`
    for job in jobs:
        if job.has_build or job.has_publish:
            names.update(push_logins_of(job, _push_logins(tx.db, project)))
    return names


def _push_logins(db: sqlite3.Connection, project: str) -> list[str]:
    """Return the names of the project's logins for pushing images.

    A login is stored under the key NAME or NAME#NUMBER. While an older master remains, the whole key is the name.
    """
    keys = [key for (key,) in db.execute(_PUSH_LOGINS, (project,))]
    if command_version(db) < versions.REPOSITORY_VALUES_SINCE:  # every master must store the same rows
        return keys
    return [name_of_value(key) for key in keys]


# --- Reviewing who may approve ---


def review(tx: Transaction, key: TaskKey) -> ApprovalReview:
    """Update who may approve a task, from the latest information about which users caused the task's run.

    Those users cannot be independent approvers. An existing approval remains valid even if the approver turns out to
    have caused the run. In that case, however, the approval gives the task no access to secrets.
    """
    project, state, terms_json, first_approver = tx.db.execute(_REQUEST_TERMS, key.id).fetchone()
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, terms_json)
    starters = _update_starters(tx, key, is_of_fork=terms.is_of_fork)
    terms = replace(terms, starters=tuple(sorted(starters.names.union(terms.starters))))
    demands = demands_of(tx.db, key, project, terms)
    cluster_has_people = has_people(tx.db)
    needs_independent_approver = cluster_has_people and needs_second_person(terms, demands)
    if not needs_independent_approver:
        starters = Starters(starters.names)  # keep only the names, because unknown starters do not matter then
    tx.db.execute(_UPDATE_TERMS, (codec.to_json(ApprovalTerms, terms), starters.unknown, *key.id))

    takes_two = bool(starters.unknown) and second_approver.is_required(tx.db, project, starters, terms, demands)
    remarks = [starters.unknown]
    if takes_two:
        remarks = [
            second_approver.explanation(tx.db, project, starters, first_approver),
            second_approver.how_to_link(tx.db, starters),
        ]
    if debug_mark := load_mark(tx.db, key.run_id):
        remarks.append(debug_mark.text)
    reason = waiting_text(terms, demands, has_people=cluster_has_people)
    for remark in filter(None, remarks):
        reason = shortened(f"{reason}; {remark}", limits.REASON_CHARS_MAX)
    if state == ApprovalState.WAITING:
        _store_wait_reason(tx, key, reason, starters, takes_two=takes_two)
    return ApprovalReview(terms, starters, takes_two, reason, demands)


def review_all(tx: Transaction, project: str, repository_id: str, refs: Collection[str] | None) -> None:
    """Update who may approve the tasks of a repository's unfinished runs, because more is now known about who pushed.

    A user who pushed a run's commit cannot be its independent approver. `refs` lists the branches and tags for which
    the Git provider has reported further pushes, or is None for all.
    """
    for run_id, position, task, causes in tx.db.execute(_LIVE_REQUESTS, (project, repository_id)).fetchall():
        if _may_depend_on(refs, causes):
            review(tx, TaskKey(run_id, position, task))


def shortage_of(tx: Transaction, project: str, asked: ApprovalReview) -> str:
    """Explain that too few users can give an approval at present, and what to do. Return "" if there are enough."""
    rules = (asked.terms.by, *asked.demands.values())
    named = json.dumps([approver for rule in rules for approver in rule])
    users = approver_pools.approvers_in(tx.db.execute(approver_pools.USERS, (project, named, tx.at)).fetchall())
    is_old = command_version(tx.db) < versions.SELF_LINKS_SINCE  # then the wording must match that of older masters
    pool = ApproverPool(project=project, users=users, has_people=has_people(tx.db), has_released_wording=is_old)
    # In a project that is not strict, a user who cannot be the unknown starter may approve alone.
    always_takes_two = asked.takes_two and is_strict(tx.db, project)
    return pool.shortage_for(asked.terms, asked.demands, takes_two=always_takes_two)


def has_people(db: sqlite3.Connection) -> bool:
    """Return whether the cluster has a human user, as opposed to only service accounts."""
    return bool(db.execute(HAS_PEOPLE).fetchone()[0])


def note_retry(tx: Transaction, command: RetryRun) -> None:
    """Record who started a retry or a rollback, besides the starters of the original run."""
    tx.db.execute("UPDATE run SET known_by = ? WHERE id = ?", (known_by_column(command.known_by), command.run_id))
    inherit_starters(tx, command.run_id, command.retry_of)


def inherit_starters(tx: Transaction, run_id: str, earlier_id: str) -> None:
    """Make the users who caused the run `earlier_id` also count as having caused the new run `run_id`.

    The new run is a retry or a downstream run of the earlier run, so these users cannot be its independent approvers.
    The names are copied, because the earlier run may be deleted.
    """
    if command_version(tx.db) < versions.APPROVALS_SINCE:  # every master must store the same rows
        return
    if tx.db.execute(_RUN, (earlier_id,)).fetchone() is not None:
        owners = codec.canonical_json(sorted(starters_of(tx.db, earlier_id, at=tx.at).names))
        tx.db.execute("UPDATE run SET earlier_owners = ? WHERE id = ?", (owners, run_id))
        note_causes(tx, run_id, causes_of(tx.db, earlier_id))


def _update_starters(tx: Transaction, key: TaskKey, *, is_of_fork: bool) -> Starters:
    """Add the pushes that were reported since the last review to the run's causes, and return the task's starters."""
    note_causes(tx, key.run_id, causes_of(tx.db, key.run_id))
    # If a rollback repeats a task that has succeeded before, the starters of the original run no longer count. For any
    # other task, `rollback_starters` is None.
    rollback_starters = starters_of_rollback(tx.db, key.id)
    return rollback_starters or starters_of(tx.db, key.run_id, at=tx.at, is_of_fork=is_of_fork)


def _store_wait_reason(tx: Transaction, key: TaskKey, message: str, starters: Starters, *, takes_two: bool) -> None:
    unlinked = second_approver.unlinked_account_fields(tx.db, starters) if takes_two else {}
    approvals = 2 if takes_two else 1
    stored = stored_reason(tx, ReasonCode.APPROVAL_PENDING.of(message=message, approvals=approvals, **unlinked))
    tx.db.execute("UPDATE task SET reason = ? WHERE run_id = ? AND position = ?", (stored, *key.id))


def _may_depend_on(refs: Collection[str] | None, causes_json: str | None) -> bool:
    """Return whether pushes to `refs` (None for all refs) may have caused a run whose stored causes are given.

    Each of their `spans` is the change of one ref from one commit to another.
    """
    if refs is None or causes_json is None:
        return True
    return any(span["ref"] in refs for span in json.loads(causes_json)["spans"])


# --- Demands of secrets and environments ---


def demands_of(db: sqlite3.Connection, key: TaskKey, project: str, terms: ApprovalTerms) -> dict[str, tuple[str, ...]]:
    """Return whose approval the secrets and the environment of a task require, according to their current rules."""
    of_secrets = load_demands(db, project, terms, key.id)
    return of_secrets | environment_demand_in(db.execute(ENVIRONMENT_DEMAND, key.id).fetchall())


def load_demands(
    db: sqlite3.Connection, project: str, terms: ApprovalTerms, task_id: tuple[str, int] = ("", 0)
) -> dict[str, tuple[str, ...]]:
    """Return who must approve a task before it gets each of its secrets, as a mapping from secret name to approvers.

    The secrets' current rules are used. Secrets that need no approval are omitted. `task_id` is a run id and position,
    which select among a secret's values for different environments and repositories. The default matches no task.
    """
    return demands_in(db.execute(RULES, (project, json.dumps(terms.secrets), *task_id)).fetchall())


def demands_in(rows: Iterable[Iterable[str]]) -> dict[str, tuple[str, ...]]:
    """Map the name of each secret that requires an approval to its allowed approvers (`approved_by`).

    `rows` come from the `RULES` query. A secret with a corrupt rule is skipped, because no task receives it.
    """
    rules: dict[str, SecretRule | None] = {name: codec.from_json_or_none(SecretRule, text) for name, text in rows}
    return {name: rule.approved_by for name, rule in rules.items() if rule is not None and rule.approved_by}


def environment_demand_in(rows: Iterable[Iterable[str]]) -> dict[str, tuple[str, ...]]:
    """Convert the result of the `ENVIRONMENT_DEMAND` query to `demands`."""
    approvers = ((name, tuple(json.loads(text))) for name, text in rows)
    return {ENVIRONMENT + name: by for name, by in approvers if by}


# --- Statements on the table `approval` ---

# A task's approval request, as a `_Request`.
_REQUEST: Final = """
SELECT state, COALESCE(environment_approvers, '[]'), approver FROM approval WHERE run_id = ? AND position = ?
"""
_REQUEST_STATE: Final = "SELECT state FROM approval WHERE run_id = ? AND position = ?"
_REQUEST_TERMS: Final = "SELECT project, state, terms, first_approver FROM approval WHERE run_id = ? AND position = ?"
# The waiting and granted approvals of a repository's unfinished runs. ?1 is the project, and ?2 is the repository's id.
# A run also counts if that id occurs in its `causes`, the JSON record of the pushes that led to the run. A unary `+`
# keeps SQLite from using an index on that column.
_LIVE_REQUESTS: Final = """
SELECT run.id, position, task, causes FROM run JOIN approval ON approval.run_id = run.id
WHERE run.project = ?1 AND run.state IN ('pending', 'queued', 'running') AND approval.state IN ('waiting', 'approved')
  AND (+repository_id = ?2 OR instr(causes, ?2))
ORDER BY +run.id, position
"""
_INSERT_REQUEST: Final = """
INSERT INTO approval (run_id, position, project, task, state, asked_at, until, comment, message, terms, inputs,
                      environment_approvers)
VALUES (?, ?, ?, ?, 'waiting', ?, ?, '', ?, ?, '{}', ?)
"""
# Gives the run `:run_id` a copy of the first approval in `OF_SAME_COMMIT`, under the task name `:task`.
_COPY_COMMIT_APPROVAL: Final = f"""
INSERT INTO approval (run_id, position, project, task, state, asked_at, until, decided_at, decided_by, approver,
                      comment, message, terms, inputs)
SELECT one.id, position, run.project, :task, approval.state, asked_at, until, decided_at, decided_by, approver,
  comment, message, terms, inputs
{OF_SAME_COMMIT} LIMIT 1
"""
# Older masters left `environment_approvers` NULL, which exempts an approval from the environment's rule. Setting it to
# an empty list makes the rule apply.
_APPLY_ENVIRONMENT_RULE: Final = """
UPDATE approval SET environment_approvers = COALESCE(environment_approvers, '[]') WHERE run_id = ? AND position = ?
"""
_UPDATE_TERMS: Final = "UPDATE approval SET terms = ?, unknown_starter = ? WHERE run_id = ? AND position = ?"
_WITHDRAW: Final = """
UPDATE approval SET state = 'withdrawn', decided_at = ? WHERE run_id = ? AND position = ? AND state = 'waiting'
"""
# Deletes a request. Because of RETURNING, callers fetch the rows even if they need none, which completes the statement.
_DELETE_REQUEST: Final = "DELETE FROM approval WHERE run_id = ? AND position = ? RETURNING message"


# --- Queries about the task and its run ---

_RUN: Final = "SELECT project, name, number FROM run WHERE id = ?"
# The task's definition, but only if its JSON has an approval or an environment. Other tasks need not be decoded.
_SPEC_WITH_APPROVAL: Final = """
SELECT spec FROM task WHERE run_id = ? AND position = ? AND (instr(spec, '"approval":{') OR instr(spec, '"deploys":"'))
"""
# The approvers of the environment that a task deploys to, as a JSON list. They apply only until the deployment takes
# the environment's lock, so there is a row only while the deployment is planned or in one of the `WAITING` states.
_ENVIRONMENT_APPROVERS: Final = f"""
SELECT {APPROVERS} FROM deployment WHERE run_id = ? AND position = ? AND (state IN {WAITING} OR state = 'planned')
"""
# For a task with `may_fail`, the position that holds its approval: that of its matrix, or else its own.
_APPROVAL_POSITION_IF_MAY_FAIL: Final = (
    "SELECT COALESCE(leg_of, position) FROM task WHERE run_id = ? AND position = ? AND may_fail"
)
# The values of a task's runtime expressions, and its definition (`SPEC`), which a matrix job may take from its matrix.
_RUNTIME_VALUES: Final = (
    f"SELECT late, {SPEC} FROM task JOIN task_values USING (run_id, position) WHERE run_id = ? AND position = ?"
)
_PUSH_LOGINS: Final = f"SELECT name FROM secret WHERE project = ? AND name GLOB '{PUSH_LOGIN}*' ORDER BY name"

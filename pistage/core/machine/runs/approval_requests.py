"""Requests approval for a task once nothing else blocks it. The task stays pending until the approval is decided.

- The "terms" of a request say who may approve according to the pipeline file, and which secrets the task uses.
- The "demands" are further rules, from those secrets and from the task's environment. Each lists allowed approvers.
- The "starters" caused the run, for example by pushing its commit, and are not independent approvers. If a starter is
  unknown, any approver might be that person, so the task may need two approvers.

For example, Ada pushes a commit whose task needs approval, and uses a secret with `approved_by: [ada, bob]`. That list
is a demand. Ada is a starter, so Bob must approve. The run's "causes" are the pushes from which its starters are found.
They are stored as "spans", each of which is the change of one Git ref from one commit to another.

A `Starters` object is what is currently known about the starters. It has their `names`. Its `unknown` explains why the
names may be incomplete, or is "". Its `strangers` are the Git provider accounts among them that match no user.
`terms.starters` accumulates the names from all reviews. `allows_self` (`self: true`) lets a starter approve.

A check of `command_version` enables a behavior only once all masters have it, so that they all store the same rows.
"""

from __future__ import annotations

import json
import shlex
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
    names_one_user,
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
from pistage.core.machine.runs import approver_pools, secret_versions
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
_PUSH_LOGINS: Final = f"SELECT name FROM secret WHERE project = ? AND name GLOB '{PUSH_LOGIN}*' ORDER BY name"
#: Selects the rows for `demands_in`: the name and the rule of each secret. ?1 is the project, ?2 is a JSON list of
#: secret names, and ?3 and ?4 are the run id and the position of the task that uses them. `values_for_task` pairs each
#: name (`asked.value`) with the row of `secret` that applies to this task.
RULES: Final = f"SELECT asked.value, rule FROM {values_for_task('?1', '?2', '?3', '?4')} ORDER BY 1"
_STATE: Final = "SELECT state FROM approval WHERE run_id = ? AND position = ?"
# The task's definition, but only if its JSON has an approval or an environment. Other tasks need not be decoded.
_SPEC: Final = """
SELECT spec FROM task WHERE run_id = ? AND position = ? AND (instr(spec, '"approval":{') OR instr(spec, '"deploys":"'))
"""
# The approvers of the environment that a task deploys to, as a JSON list. They apply only until the deployment takes
# the environment's lock, so there is a row only while the deployment is planned or in one of the `WAITING` states.
_APPROVERS: Final = f"""
SELECT {APPROVERS} FROM deployment WHERE run_id = ? AND position = ? AND (state IN {WAITING} OR state = 'planned')
"""
# A task's approval request, as a `_Request`.
_REQUEST: Final = """
SELECT state, COALESCE(environment_approvers, '[]'), approver FROM approval WHERE run_id = ? AND position = ?
"""
# For a task with `may_fail`, the position that holds its approval: that of its matrix, or else its own.
_MAY_FAIL: Final = "SELECT COALESCE(leg_of, position) FROM task WHERE run_id = ? AND position = ? AND may_fail"
_RUN: Final = "SELECT project, name, number FROM run WHERE id = ?"
#: SQL from FROM onwards: the approvals in `:state` of all runs for the same fork commit as `:run_id`. The alias `one`
#: is the run `:run_id`, and `run` is each run of that commit. In such runs, the first task (`APPROVAL_POSITION`) stands
#: for the approval of the commit.
OF_SAME_COMMIT: Final = f"""
FROM run AS one JOIN run ON run.project = one.project AND run.git_commit = one.git_commit
  AND run.repository_id = one.repository_id AND run.git_ref = one.git_ref AND run.needs_approval
JOIN approval ON approval.run_id = run.id AND approval.position = {APPROVAL_POSITION}
WHERE one.id = :run_id AND approval.state = :state ORDER BY run.id
"""
# Gives the run `:run_id` a copy of the first of those approvals, under the task name `:task`.
_TAKE_OVER: Final = f"""
INSERT INTO approval (run_id, position, project, task, state, asked_at, until, decided_at, decided_by, approver,
                      comment, message, terms, inputs)
SELECT one.id, position, run.project, :task, approval.state, asked_at, until, decided_at, decided_by, approver,
  comment, message, terms, inputs
{OF_SAME_COMMIT} LIMIT 1
"""
# The values of a task's runtime expressions, and its definition (`SPEC`), which a matrix job may take from its matrix.
_LATE: Final = (
    f"SELECT late, {SPEC} FROM task JOIN task_values USING (run_id, position) WHERE run_id = ? AND position = ?"
)
_ASK: Final = """
INSERT INTO approval (run_id, position, project, task, state, asked_at, until, comment, message, terms, inputs,
                      environment_approvers)
VALUES (?, ?, ?, ?, 'waiting', ?, ?, '', ?, ?, '{}', ?)
"""
_ASKED: Final = "SELECT project, state, terms, first_approver FROM approval WHERE run_id = ? AND position = ?"
# Older masters left `environment_approvers` NULL, which exempts an approval from the environment's rule. Setting it to
# an empty list makes the rule apply.
_COVER: Final = """
UPDATE approval SET environment_approvers = COALESCE(environment_approvers, '[]') WHERE run_id = ? AND position = ?
"""
_REVIEW: Final = "UPDATE approval SET terms = ?, unknown_starter = ? WHERE run_id = ? AND position = ?"
# The waiting and granted approvals of a repository's unfinished runs. ?1 is the project, and ?2 is the repository's id.
# A run also counts if that id occurs in its `causes`, the JSON record of the pushes that led to the run. A unary `+`
# keeps SQLite from using an index on that column.
_IN_FORCE: Final = """
SELECT run.id, position, task, causes FROM run JOIN approval ON approval.run_id = run.id
WHERE run.project = ?1 AND run.state IN ('pending', 'queued', 'running') AND approval.state IN ('waiting', 'approved')
  AND (+repository_id = ?2 OR instr(causes, ?2))
ORDER BY +run.id, position
"""
_IS_WAIVED: Final = "SELECT 1 FROM repository WHERE id = ? AND json_extract(spec, '$.waives_second_approval')"
# Deletes a request. Because of RETURNING, callers fetch the rows even if they need none, which completes the statement.
_FORGET: Final = "DELETE FROM approval WHERE run_id = ? AND position = ? RETURNING message"
_WITHDRAW: Final = """
UPDATE approval SET state = 'withdrawn', decided_at = ? WHERE run_id = ? AND position = ? AND state = 'waiting'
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


class _Request(NamedTuple):
    """A row of the `_REQUEST` query."""

    state: str
    environment_approvers: str  # JSON list of the environment's approvers at the time of the request
    approver: str | None  # JSON of the `Approver` who decided, if any


def hold_back(tx: Transaction, key: TaskKey, first: TaskKey) -> bool:
    """Return whether the task `key`, which is otherwise ready to run, must wait for approval.

    The task needs approval if it has `approve`, or deploys to an environment with approvers. The first call requests
    the approval. A later call replaces or drops a request that does not meet the environment's current rule.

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
            change = _outdated_by(tx, key, approvers, request)
        if not change:  # the existing request still stands
            return bool(request.state != ApprovalState.APPROVED)
        # The request is replaced. The new one covers the secrets' current values, so its message must also mention the
        # secrets that have changed. If only a secret changes, the request stays until somebody tries to approve it.
        change_of_secrets = secret_versions.change_of(tx.db, key)
        change = "; ".join(filter(None, (change, change_of_secrets)))
        tx.db.execute(_FORGET, key.id).fetchall()
    task = _planned(tx.db, key.id)
    if task is None or (task.approval is None and not approvers):
        return False
    approval = task.approval or Approval()
    of_same_commit = {"run_id": key.run_id, "task": key.name, "state": ApprovalState.APPROVED}
    if approval.is_of_fork and tx.db.execute(_TAKE_OVER, of_same_commit).rowcount:
        return False
    message = _late_message(tx.db, task, first) or approval.message
    _ask(tx, key, task, approval, f"Asked again: {change}. {message}".strip() if change else message)
    return True


def _environment_approvers(db: sqlite3.Connection, task_id: tuple[str, int]) -> tuple[str, ...] | None:
    """Return the approvers of the environment that a task has yet to deploy to. They are empty if it needs none.

    Return None if the task has no pending deployment, or if not all masters support the rules of environments.
    """
    row = db.execute(_APPROVERS, task_id).fetchone()
    if row is None or command_version(db) < versions.ENVIRONMENT_RULES_SINCE:
        return None
    (approvers_json,) = row
    return tuple(json.loads(approvers_json))


def _outdated_by(tx: Transaction, key: TaskKey, approvers: tuple[str, ...], request: _Request) -> str:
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
    tx.db.execute(_COVER, key.id)
    approver = codec.from_json_or_none(Approver, request.approver or "")
    current = review(tx, key)
    if approver is None or not satisfies_approved_by(approver, current.terms, approvers):
        return change or "the approver turned out to have started the run"
    # If the task takes two approvers, only the second was checked just now. The first was checked against the earlier
    # rule, so any change of the rule needs a new request.
    return change if current.takes_two else ""


def ask_again(tx: Transaction, key: TaskKey, change: str) -> None:
    """Replace a task's pending approval request with a new one.

    The new message starts with `change`, which explains why.
    """
    [(message,)] = tx.db.execute(_FORGET, key.id).fetchall()
    task = _planned(tx.db, key.id)
    if task is None:
        raise PistageError(Code.CONFLICT, f"{change}, and the plan of the task is damaged", hint="cancel the run")
    _ask(tx, key, task, task.approval or Approval(), f"Asked again: {change}. {message}".strip())


def ask_admin(tx: Transaction, key: TaskKey, message: str, *, by: tuple[str, ...] = ("role:admin",)) -> None:
    """Make a task wait until one of the users in `by`, by default a project admin, confirms that it may proceed.

    The request shows `message`, and replaces any existing approval request of the task. Unlike an approval that the
    pipeline file requires, this confirmation gives the task no access to secrets. The approvers of the task's
    environment do not apply to it.
    """
    tx.db.execute(_FORGET, key.id).fetchall()
    _ask(tx, key, task=None, approval=Approval(by=by, allows_self=True), message=message)


def may_fail_unapproved(db: sqlite3.Connection, key: TaskKey) -> bool:
    """Return whether a task or matrix job has `may_fail` and has not yet received an approval that it requires.

    The failure of such a task must not let its dependents run, as that would bypass the approval.
    """
    if (row := db.execute(_MAY_FAIL, key.id).fetchone()) is None:
        return False
    (approval_position,) = row
    holder_id = (key.run_id, approval_position)
    if (request := db.execute(_STATE, holder_id).fetchone()) is not None:
        (state,) = request
        return bool(state != ApprovalState.APPROVED)
    # No approval has been requested, so look up whether the task needs one.
    task = _planned(db, holder_id)
    return task is not None and (task.approval is not None or bool(_environment_approvers(db, holder_id)))


def _planned(db: sqlite3.Connection, task_id: tuple[str, int]) -> Task | None:
    """Load a task's definition from the run's plan, to look up its approval settings.

    Return None if the task cannot have an approval. A corrupt definition also gives None, which is safe because such a
    task is never assigned to an agent.
    """
    row = db.execute(_SPEC, task_id).fetchone()
    task: Task | None = None if row is None else codec.from_json_or_none(Task, row[0])
    return task


def _ask(tx: Transaction, key: TaskKey, task: Task | None, approval: Approval, message: str) -> None:
    """Store a new approval request, record its event and send notifications. `task` is None for `ask_admin`."""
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
    tx.db.execute(_ASK, (*key.id, project, key.name, tx.at, until, message, terms_json, approvers_json))
    secret_versions.record_secret_versions(tx.db, key)
    asked = review(tx, key)
    is_explained = command_version(tx.db) >= versions.ENVIRONMENT_RULES_SINCE  # every master must store the same event
    shortage = shortage_of(tx, project, asked) if is_explained else ""
    explanation = "; ".join(filter(None, (asked.reason, shortage)))
    command = approve_command(project, pipeline, number, key.name)
    approvals = 2 if asked.takes_two else 1
    reason = stored_reason(tx, ReasonCode.APPROVAL_PENDING.of(message=explanation, approvals=approvals))
    tx.record(key.run_id, "approval_asked", task=key.name, reason=reason, message=message, command=command)
    notices.approval_asked(tx, key)


def _secrets_of(tx: Transaction, project: str, task: Task) -> set[str]:
    """Return the stored secrets that a task uses, including the logins with which it pushes images."""
    jobs = task.variants or (task,)  # a matrix can have several definitions (`variants`) that its jobs run
    names = {stored_name_of(use.name) for job in jobs for use in job.secret_uses()}
    names = {name for name in names if ":" not in name}  # internal secrets have a prefix such as `given:`
    for job in jobs:
        if job.has_build or job.has_publish:
            names.update(push_logins_of(job, _push_logins(tx.db, project)))
    return names


def review(tx: Transaction, key: TaskKey) -> ApprovalReview:
    """Update who may approve a task, from the latest information about which users caused the task's run.

    Those users cannot be independent approvers. An existing approval remains valid even if the approver turns out to
    have caused the run. In that case, however, the approval gives the task no access to secrets.
    """
    project, state, terms_json, first_approver = tx.db.execute(_ASKED, key.id).fetchone()
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, terms_json)
    latest_causes = causes_of(tx.db, key.run_id)  # includes the pushes that were reported since the last review
    note_causes(tx, key.run_id, latest_causes)
    # If a rollback repeats a task that has succeeded before, the starters of the original run no longer count. For any
    # other task, `rollback_starters` is None.
    rollback_starters = starters_of_rollback(tx.db, key.id)
    starters = rollback_starters or starters_of(tx.db, key.run_id, at=tx.at, is_of_fork=terms.is_of_fork)
    terms = replace(terms, starters=tuple(sorted(starters.names.union(terms.starters))))
    demands = demands_of(tx.db, key, project, terms)
    are_there_people = has_people(tx.db)
    needs_independent_approver = are_there_people and needs_second_person(terms, demands)
    if not needs_independent_approver:
        starters = Starters(starters.names)  # keep only the names, because unknown starters do not matter then
    tx.db.execute(_REVIEW, (codec.to_json(ApprovalTerms, terms), starters.unknown, *key.id))

    # Decide whether one approver is enough, and word the reason for which the task waits.
    takes_two = bool(starters.unknown) and (
        is_strict(tx.db, project) or _takes_two_unless_strict(tx.db, starters, terms, demands)
    )
    about_starters = starters.unknown
    if takes_two:
        about_starters += _about_two_approvers(first_approver, is_waivable=not is_strict(tx.db, project))
    reason = waiting_text(terms, demands, has_people=are_there_people)
    mark = load_mark(tx.db, key.run_id)
    about_linking = _how_to_link(tx.db, starters) if takes_two else ""
    about_debugging = mark.text if mark else ""
    for remark in filter(None, (about_starters, about_linking, about_debugging)):
        reason = shortened(f"{reason}; {remark}", limits.REASON_CHARS_MAX)
    if state == ApprovalState.WAITING:
        unlinked = _unlinked_fields(tx.db, starters) if takes_two else {}
        approvals = 2 if takes_two else 1
        stored = stored_reason(tx, ReasonCode.APPROVAL_PENDING.of(message=reason, approvals=approvals, **unlinked))
        tx.db.execute("UPDATE task SET reason = ? WHERE run_id = ? AND position = ?", (stored, *key.id))
    return ApprovalReview(terms, starters, takes_two, reason, demands)


def _about_two_approvers(first_approver: str | None, *, is_waivable: bool) -> str:
    """Return the end of a sentence about unknown starters, which says that the task takes two approvers."""
    about_first = f", and {first_approver} is the first" if first_approver else ""
    about_starters = f", so it takes two approvers{about_first}"
    if is_waivable:
        about_starters += " (an admin can waive the second: --waive-second-approval of `pistage repo add`)"
    return about_starters


def _takes_two_unless_strict(
    db: sqlite3.Connection, starters: Starters, terms: ApprovalTerms, demands: dict[str, tuple[str, ...]]
) -> bool:
    """Return whether an unknown starter calls for a second approver in a project that is not strict.

    It does, except in these cases:

    - Some master is too old for this rule.
    - The run's causes name no Git provider, which could report who pushed.
    - The repository waives the second approval.
    - Every list of approvers names just one user, so that no second approver could satisfy it. This must hold for all
      lists, because a pusher could add one such list, through the task's `by` or its secrets.
    """
    if command_version(db) < versions.POSITIVE_ANSWERS_SINCE or not starters.causes.forge_url:
        return False
    is_waived = db.execute(_IS_WAIVED, (starters.causes.repository_id,)).fetchone() is not None
    if is_waived:
        return False
    rules = list(demands.values()) if demands else [terms.by]
    return not all(map(names_one_user, rules))


def _unlinked_fields(db: sqlite3.Connection, starters: Starters) -> dict[str, object]:
    """Return the fields of a wait reason that list the Git provider accounts that are not linked to a user.

    These accounts are `starters.strangers`. Linking them would make all starters known.
    """
    if command_version(db) < versions.SELF_LINKS_SINCE or not starters.strangers:
        return {}
    accounts = sorted({(one.login, one.id) for one in starters.strangers})
    return {
        "forge": starters.causes.forge_url,
        "logins": [login for login, _ in accounts],
        "account_ids": [account_id for _, account_id in accounts],
    }


def _how_to_link(db: sqlite3.Connection, starters: Starters) -> str:
    if command_version(db) < versions.POSITIVE_ANSWERS_SINCE or not starters.strangers:
        return ""
    one = starters.strangers[0]
    account_option = ("--id", one.id) if one.id else ("--login", one.login)
    options = ["--forge", starters.causes.forge_url, *account_option]
    return f"to link {one.login} to its user, run `pistage user link NAME {shlex.join(options)}`"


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


def review_all(tx: Transaction, project: str, repository_id: str, refs: Collection[str] | None) -> None:
    """Update who may approve the tasks of a repository's unfinished runs, because more is now known about who pushed.

    A user who pushed a run's commit cannot be its independent approver. `refs` lists the branches and tags for which
    the Git provider has reported further pushes, or is None for all.
    """
    for run_id, position, task, causes in tx.db.execute(_IN_FORCE, (project, repository_id)).fetchall():
        if _may_depend_on(refs, causes):
            review(tx, TaskKey(run_id, position, task))


def _may_depend_on(refs: Collection[str] | None, causes_json: str | None) -> bool:
    """Return whether pushes to `refs` (None for all refs) may have caused a run whose stored causes are given."""
    if refs is None or causes_json is None:
        return True
    return any(span["ref"] in refs for span in json.loads(causes_json)["spans"])


def _late_message(db: sqlite3.Connection, task: Task, first: TaskKey) -> str:
    """Return the message for a task's approvers, if the message is a template evaluated during the run.

    Return "" for any other message. `first` identifies the task that stores the evaluated text: `task` itself or, for a
    matrix, one of its jobs.
    """
    row = db.execute(_LATE, first.id).fetchone()
    if row is None:
        return ""
    late, spec = row
    job: Task = codec.from_json(Task, spec) if task.variants else task
    values = zip(job.late, json.loads(late), strict=False)
    return next((value for one, value in values if one.kind is LateKind.MESSAGE), "")


def withdraw(tx: Transaction, key: TaskKey) -> None:
    """Withdraw the pending approval request of a task that is finishing."""
    tx.db.execute(_WITHDRAW, (tx.at, *key.id))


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


def has_people(db: sqlite3.Connection) -> bool:
    """Return whether the cluster has a human user, as opposed to only service accounts."""
    return bool(db.execute(HAS_PEOPLE).fetchone()[0])


def demands_of(db: sqlite3.Connection, key: TaskKey, project: str, terms: ApprovalTerms) -> dict[str, tuple[str, ...]]:
    """Return whose approval the secrets and the environment of a task require, according to their current rules."""
    of_secrets = load_demands(db, project, terms, key.id)
    return of_secrets | environment_demand_in(db.execute(ENVIRONMENT_DEMAND, key.id).fetchall())


def environment_demand_in(rows: Iterable[Iterable[str]]) -> dict[str, tuple[str, ...]]:
    """Convert the result of the `ENVIRONMENT_DEMAND` query to `demands`."""
    approvers = ((name, tuple(json.loads(text))) for name, text in rows)
    return {ENVIRONMENT + name: by for name, by in approvers if by}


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


def _push_logins(db: sqlite3.Connection, project: str) -> list[str]:
    """Return the names of the project's logins for pushing images.

    A login is stored under the key NAME or NAME#NUMBER. While an older master remains, the whole key is the name.
    """
    keys = [key for (key,) in db.execute(_PUSH_LOGINS, (project,))]
    if command_version(db) < versions.REPOSITORY_VALUES_SINCE:  # every master must store the same rows
        return keys
    return [name_of_value(key) for key in keys]

"""Applies approval decisions: an approved task is queued, and a rejected or timed-out task is cancelled.

The task is cancelled instead of failed, so that `may_fail` cannot let the run continue, and `when: failure` tasks do
not try to repair work that never ran.

These terms come from the module `approval_requests`:

- The *starters* of a run are the users who caused it, for example by pushing. They are not independent approvers.
- The *terms* of a request say who may decide it, and list the starters.
- The *demands* are the approvers that the task's secrets and its environment require under their current rules.
- A *review* adds the starters that have become known since the request to its stored terms. It returns the new terms,
  the starters, and whether the task may need two approvers because a starter is unknown (`takes_two`).

The terms come from the pipeline file, and an approver must satisfy both them and the demands. *Inputs* are the values
that an approver enters with the decision.

After a task's state has changed, `states.settle` queues or skips the tasks that depend on it, and updates the run.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.approvals import ApprovalState, ApprovalTerms, Approver, approver_of, refusal_of
from pistage.core.commands import versions
from pistage.core.machine import deployments
from pistage.core.machine.access.group_expiry import as_approver
from pistage.core.machine.access.rows import account_of
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import TaskKey, Transaction
from pistage.core.machine.runs import approval_requests, cancellation, matrix, secret_versions, states
from pistage.core.machine.strictness import is_strict
from pistage.core.model import State
from pistage.core.reasons import Reason, ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError


class _Request(NamedTuple):
    """An approval request, as stored in the `approval` table."""

    position: int
    project: str
    state: str
    until: int
    decided_by: str | None
    terms: str
    inputs: str
    first_approver: str | None


_REQUEST: Final = f"SELECT {', '.join(_Request._fields)} FROM approval WHERE run_id = ? AND task = ?"
_DECIDE: Final = """
UPDATE approval SET state = ?, decided_at = ?, decided_by = ?, approver = ?, comment = ?, inputs = ?
WHERE run_id = ? AND position = ? AND state = 'waiting'
"""
# Records the first of two approvals. The request keeps waiting.
_RECORD_FIRST_APPROVAL: Final = "UPDATE approval SET first_approver = ?, inputs = ? WHERE run_id = ? AND position = ?"
# Expires a waiting approval if its time is over. ?1 is the current time, ?2 the run's id, and ?3 the task's position.
_EXPIRE: Final = """
UPDATE approval SET state = 'expired', decided_at = ?1
WHERE run_id = ?2 AND position = ?3 AND state = 'waiting' AND until <= ?1 RETURNING task
"""
# Selects the approvals in `:state` that hold back the runs of a fork's commit, which is the commit of `:run_id`.
_OF_SAME_COMMIT: Final = f"SELECT run.id, position, task {approval_requests.OF_SAME_COMMIT}"
_RETRY_HINT: Final = "once the run has finished, pistage retry requests approval again"


def carry_out(tx: Transaction, command: c.ApprovalCommand) -> dict[str, object]:
    """Apply an approval decision, or expire approvals that have timed out."""
    return decide(tx, command) if isinstance(command, c.DecideApproval) else expire(tx, command)


def decide(tx: Transaction, command: c.DecideApproval) -> dict[str, object]:
    """Apply a user's decision to approve or reject a task.

    Unless the decision is a repetition or is refused, it has one of three effects:

    1. If it is an approval, and one of the task's secrets has changed since the request, approval is requested again.
       The field `change` of the result describes what changed.
    2. If it is the first of two required approvals, it is recorded, and the task keeps waiting.
    3. Otherwise it is final. A decision on whether a fork's commit may run applies to all runs of that commit.

    In the result, `is_new` is false if the command recorded no new decision, and `audited` has details for the audit
    log.
    """
    request = _load_request(tx, command)
    inputs = _inputs_json(command)
    is_repeated = (request.state, request.decided_by, request.inputs) == (_verdict_of(command), command.owner, inputs)
    if is_repeated:
        return {"is_new": False}
    _refuse_unless_open(request, command.task, tx.at)

    task = TaskKey(command.run_id, request.position, command.task)
    review = None
    if command_version(tx.db) >= versions.PUSHES_SINCE:  # only then do runs record who pushed
        review = approval_requests.review(tx, task)
        request = request._replace(terms=codec.to_json(ApprovalTerms, review.terms))  # the review may add starters
    approver_json = _approver_json(_authorized_approver(tx, command, request, review))

    # Effect 1: a secret has changed.
    if command.is_approved and (change := secret_versions.change_of(tx.db, task)):
        approval_requests.ask_again(tx, task, change)
        return {"is_new": False, "change": change, "audited": {"asked_again": change}}

    # Effect 2: the first of two approvals.
    audited = {"unknown_starter": review.starters.unknown} if review and review.starters.unknown else {}
    if command.is_approved and review is not None and _needs_second_approver(tx, command, request, review):
        tx.db.execute(_RECORD_FIRST_APPROVAL, (command.owner, inputs, *task.id))
        approval_requests.review(tx, task)  # updates the task's wait reason, which now names the first approver
        return {"is_new": request.first_approver != command.owner, "audited": audited | {"approver": "first of two"}}

    # Effect 3: the final decision.
    for key in _decided_together(tx, task, request):
        _apply_final_decision(tx, command, key, approver_json, inputs)
    return {"is_new": True, "audited": audited} if audited else {"is_new": True}


def _load_request(tx: Transaction, command: c.DecideApproval) -> _Request:
    row = tx.db.execute(_REQUEST, (command.run_id, command.task)).fetchone()
    if row is None:
        message = f"the task {stable_repr(command.task)} does not wait for an approval"
        raise PistageError(Code.CONFLICT, message, hint="pistage approve lists the waiting tasks; see also pistage why")
    return _Request(*row)


def _verdict_of(command: c.DecideApproval) -> ApprovalState:
    return ApprovalState.APPROVED if command.is_approved else ApprovalState.REJECTED


def _inputs_json(command: c.DecideApproval) -> str:
    return codec.canonical_json(dict(command.inputs))


def _apply_final_decision(
    tx: Transaction, command: c.DecideApproval, key: TaskKey, approver_json: str, inputs: str
) -> None:
    verdict = _verdict_of(command)
    tx.db.execute(_DECIDE, (verdict, tx.at, command.owner, approver_json, command.comment, inputs, *key.id))
    tx.record(key.run_id, f"approval_{verdict}", task=key.name, owner=command.owner, comment=command.comment)
    if command.is_approved:
        _release(tx, key)
    else:
        _cancel(tx, key, ReasonCode.APPROVAL_REJECTED.of(by=command.owner, comment=command.comment))


def _needs_second_approver(
    tx: Transaction, command: c.DecideApproval, request: _Request, review: approval_requests.ApprovalReview
) -> bool:
    """Return whether a task must wait for a second approver after the approval in `command`.

    A "starter" is someone who caused the run. If a starter is unknown, the approver might be that person. Two people
    must then approve, so that at least one is independent. Since nobody knows which of the two is the independent one,
    both must approve the same inputs.

    Raise PistageError `conflict` if the inputs differ, or while the Git provider may still report who pushed.
    """
    if tx.at < review.starters.awaited_until:
        raise PistageError(Code.CONFLICT, "the forge has not told yet who pushed", hint="try again in a few seconds")
    if not review.takes_two:
        return False
    # Outside strict projects, one approver is enough if their linked accounts prove that they are not a starter.
    if not is_strict(tx.db, request.project) and review.starters.are_other_than(tx.db, command.owner):
        return False
    # An earlier approval counts only if it came from another user, who is not a known starter.
    has_valid_first_approval = request.first_approver not in {None, command.owner, *review.terms.starters}
    if not has_valid_first_approval:
        return True
    if request.inputs != _inputs_json(command):
        message = f"{request.first_approver} has approved the task {stable_repr(command.task)} with other inputs"
        raise PistageError(Code.CONFLICT, message, hint="give the same inputs (see pistage show), or reject the task")
    return False


def _decided_together(tx: Transaction, key: TaskKey, request: _Request) -> list[TaskKey]:
    """Return the tasks that a decision covers: `key`, or for a fork's commit, the waiting approvals of all its runs."""
    if not codec.from_json(ApprovalTerms, request.terms).is_of_fork:
        return [key]
    rows = tx.db.execute(_OF_SAME_COMMIT, {"run_id": key.run_id, "state": ApprovalState.WAITING}).fetchall()
    return [TaskKey(*row) for row in rows]


def _refuse_unless_open(request: _Request, task: str, at: int) -> None:
    if request.decided_by is not None:
        raise PistageError(
            Code.CONFLICT, f"{request.decided_by} has {request.state} the task {stable_repr(task)} already"
        )
    if request.state == ApprovalState.WITHDRAWN:
        raise PistageError(
            Code.CONFLICT, f"the task {stable_repr(task)} has ended without an approval", hint=_RETRY_HINT
        )
    if request.state == ApprovalState.EXPIRED or request.until <= at:
        raise PistageError(Code.CONFLICT, f"the time to approve the task {stable_repr(task)} is over", hint=_RETRY_HINT)


def _authorized_approver(
    tx: Transaction, command: c.DecideApproval, request: _Request, review: approval_requests.ApprovalReview | None
) -> Approver:
    """Look up the role and groups of the caller who is approving or rejecting a task, and return them.

    Raise PistageError `forbidden` if the caller may not make this decision.
    """
    stored_account = account_of(tx.db, command.owner)
    # In a strict project, `as_approver` removes the single sign-on groups that have expired.
    account = as_approver(stored_account, is_strict=is_strict(tx.db, request.project), at=tx.at)
    # The role is capped at `role_max`, the highest that the caller's credential allows.
    approver = approver_of(command.owner, account, request.project, command.role_max)
    terms: ApprovalTerms = codec.from_json(ApprovalTerms, request.terms)
    demands = approval_requests.demands_of(
        tx.db, TaskKey(command.run_id, request.position, command.task), request.project, terms
    )
    # In a cluster without human users, the cluster token is exempt from the terms, though not from the demands.
    has_human_users = approval_requests.has_people(tx.db)
    refusal = refusal_of(approver, terms, demands, has_people=has_human_users)
    if refusal is not None:
        # If too few users can give this approval at all, the hint says so and tells what to do.
        shortage = "" if review is None else approval_requests.shortage_of(tx, request.project, review)
        if shortage:
            refusal.hint = shortage
        raise refusal
    return approver


def _approver_json(approver: Approver) -> str:
    """Serialize an approver to JSON.

    An empty `former_names` is omitted, to match what masters of command version 4 store.
    """
    fields = codec.to_jsonable(Approver, approver)
    if not approver.former_names:
        fields.pop("former_names", None)
    return codec.canonical_json(fields)


def expire(tx: Transaction, command: c.ExpireApprovals) -> dict[str, object]:
    """Cancel the tasks whose approval has timed out. The result contains their count as `expired`."""
    count = 0
    for run_id, position in command.tasks:
        for (name,) in tx.db.execute(_EXPIRE, (tx.at, run_id, position)).fetchall():
            _cancel(tx, TaskKey(run_id, position, name), ReasonCode.APPROVAL_EXPIRED.of())
            count += 1
    return {"expired": count}


def _release(tx: Transaction, key: TaskKey) -> None:
    tx.db.execute("UPDATE task SET reason = '' WHERE run_id = ? AND position = ?", key.id)
    is_deployment = deployments.note_approval(tx, key)  # the leader then decides whether the deployment may proceed
    if not is_deployment and not matrix.is_matrix(tx, key):
        states.release_task(tx, key)  # queues it; a task that only holds back a fork's run succeeds at once
    states.settle(tx, key.run_id)  # also queues the jobs of a matrix


def _cancel(tx: Transaction, key: TaskKey, reason: Reason) -> None:
    cancellation.cancel_matrix_jobs(tx, key, reason)
    states.end_task(tx, key, old=State.PENDING, new=State.CANCELLED, reason=reason)
    states.settle(tx, key.run_id)

"""Stores `after` triggers, which run a pipeline after other pipelines, and creates each downstream run exactly once.

A row of `after_rule` is the trigger of one downstream pipeline, whose name is its `definition`. `after_pipeline` lists
the upstream pipelines. When an upstream run finishes, it gets a row in `after_due`, whose `outcome` is "" until the
downstream run is decided. A rule's `fence` is the log index of its last change, and reveals an outdated command.
"""

from __future__ import annotations

from typing import assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.machine.access.owners import DependentKind, known_by_of
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs.approval_requests import inherit_starters
from pistage.core.machine.runs.debug_marks import copy_to_downstream
from pistage.core.machine.runs.submissions import Draft, Origin, draft_of, make_runs
from pistage.core.machine.schedule_history import schedule_followers, schedule_results
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.machine.triggers import owners
from pistage.core.model import Starter, State, Trigger
from pistage.core.trigger_settings import AfterRule
from pistage.errors import Code, PistageError

_RAN = "ran"
_SKIPPED = "skipped"
_FAILED = "failed"

_INSERT = """
INSERT INTO after_rule (id, project, definition, owner, fence, created_at, at, spec, source, known_by)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHANGE = "UPDATE after_rule SET owner = ?, fence = ?, at = ?, spec = ?, source = ?, known_by = ? WHERE id = ?"
# Selects the pipelines that run after a given one, except the pipeline whose trigger is being replaced.
_NEXT = """
SELECT DISTINCT after_rule.definition FROM after_pipeline JOIN after_rule ON after_rule.id = after_pipeline.after_id
WHERE after_pipeline.project = ? AND after_pipeline.pipeline = ? AND after_rule.definition <> ?
ORDER BY after_rule.definition
"""
_DUE = """
SELECT after_due.depth, after_rule.project, after_rule.definition, after_rule.owner, after_rule.fence,
  after_rule.source, run.name, run.number, run.is_untrusted, run.stranger
FROM after_due JOIN after_rule ON after_rule.id = after_due.after_id JOIN run ON run.id = after_due.run_id
WHERE after_due.after_id = ? AND after_due.run_id = ? AND after_due.outcome = ''
"""
_DECIDE = """
UPDATE after_due SET outcome = ?, made_run_id = ?, at = ?, reason = ?
WHERE after_id = ? AND run_id = ? AND outcome = ''
"""
_FORGET = """
DELETE FROM after_due WHERE after_id = :id AND outcome <> '' AND run_id NOT IN (
  SELECT run_id FROM after_due WHERE after_id = :id AND outcome <> '' ORDER BY at DESC, run_id DESC LIMIT :kept)
"""
_LIMIT = SharedLimit(rows="after_rule", things="definitions that come after others", verb="after")


def carry_out(tx: Transaction, command: c.AfterCommand) -> dict[str, object]:
    """Apply a command for `after` triggers, which run one pipeline after another has finished.

    The command sets a trigger, deletes it, or creates the runs that it has yet to start.
    """
    match command:
        case c.PutAfter():
            return put(tx, command)
        case c.DeleteAfter():
            return delete(tx, command)
        case c.FireAfters():
            return fire(tx, command)
        case _:
            assert_never(command)


def put(tx: Transaction, command: c.PutAfter) -> dict[str, object]:
    """Create or update an `after` trigger, which runs one pipeline when another finishes.

    Downstream runs that were already triggered, but not created yet, will use the new pipeline file.
    """
    _refuse_circles(tx, command)
    after_id = _id_of(tx, command.project, command.definition)
    _refuse_too_many(tx, command, after_id)
    content = (codec.to_json(AfterRule, command.rule), command.source, known_by_column(command.known_by))
    if after_id is None:
        head = (command.id, command.project, command.definition, command.owner, tx.index, tx.at, tx.at)
        tx.db.execute(_INSERT, (*head, *content))
        after_id = command.id
    else:
        tx.db.execute("DELETE FROM after_pipeline WHERE after_id = ?", (after_id,))
        tx.db.execute(_CHANGE, (command.owner, tx.index, tx.at, *content, after_id))
        tx.has_due_afters = True
    for pipeline in dict.fromkeys(after.pipeline for after in command.rule.afters):
        tx.db.execute(
            "INSERT INTO after_pipeline (project, pipeline, after_id) VALUES (?, ?, ?)",
            (command.project, pipeline, after_id),
        )
    return {}


def delete(tx: Transaction, command: c.DeleteAfter) -> dict[str, object]:
    """Delete an `after` trigger, which runs one pipeline when another finishes, and the trigger's history.

    Downstream runs that the trigger has not created yet are never created.
    """
    after_id = _id_of(tx, command.project, command.definition)
    if after_id is None:
        raise PistageError(Code.NOT_FOUND, f"{command.definition!r} comes after nothing", hint="see pistage after ls")
    sql = "SELECT run_id FROM after_due WHERE after_id = ? AND outcome = '' ORDER BY run_id"
    for (run_id,) in tx.db.execute(sql, (after_id,)).fetchall():
        schedule_results.run_ended(tx, schedule_followers.due_key(after_id, run_id), State.CANCELLED)
    for sql in (
        "DELETE FROM after_due WHERE after_id = ?",
        "DELETE FROM after_pipeline WHERE after_id = ?",
        "DELETE FROM after_rule WHERE id = ?",
    ):
        tx.db.execute(sql, (after_id,))
    return {}


def fire(tx: Transaction, command: c.FireAfters) -> dict[str, object]:
    """Create the downstream runs that an `after` trigger owes to upstream runs that have finished.

    In the result, `verdicts` has one string for each upstream run in the command: "" if that run was processed, or else
    the reason for rejecting it.
    """
    draft = None if command.plan is None else draft_of(tx, command.plan)
    verdicts = []
    for one in command.fires:
        row = tx.db.execute(_DUE, (command.after_id, one.after_run)).fetchone()
        if row is None:
            verdicts.append("it was decided before")
        elif row[4] != command.fence:  # the column is `after_rule.fence`
            verdicts.append("the definition has changed")
        else:
            verdicts.append("")
            _decide(tx, command, one, draft, row)
    tx.db.execute(_FORGET, {"id": command.after_id, "kept": limits.FIRES_KEPT})
    tx.has_due_afters = True  # make the leader check for remaining due runs
    return {"verdicts": verdicts}


def _decide(
    tx: Transaction, command: c.FireAfters, one: c.AfterFire, draft: Draft | None, row: tuple[object, ...]
) -> None:
    """Create one downstream run, and record the outcome. `draft` is None if planning failed. `row` is from `_DUE`."""
    depth, project, definition, owner, _, source, name, number, is_untrusted, stranger = row
    outcome = _FAILED
    made = None
    reason = command.reason[: limits.REASON_CHARS_MAX]
    schedule_followers.hand_over(tx, schedule_followers.due_key(command.after_id, one.after_run), one.run_id)
    if draft is not None:
        draft = owners.fail_unless_authorized(
            tx, str(project), str(owner), draft, (DependentKind.AFTER, str(definition))
        )
        trigger = Trigger(kind=Starter.RUN, name=f"{name}#{number}", run_id=one.after_run, depth=int(str(depth)))
        origin = Origin(
            project=str(project),
            owner=str(owner),
            known_by=known_by_of(tx, str(project), DependentKind.AFTER, str(definition)),
            source=str(source),
            trigger=trigger,
            is_untrusted=bool(is_untrusted),
            stranger=None if stranger is None else str(stranger),
        )
        try:
            make_runs(tx, origin, [(one.run_id, draft)])
        except PistageError as refusal:
            outcome = _SKIPPED
            reason = refusal.message
        else:
            inherit_starters(tx, one.run_id, one.after_run)
            copy_to_downstream(tx, one.run_id, one.after_run)
            outcome = _FAILED if draft.plan.refusal else _RAN
            made = one.run_id
            reason = draft.plan.refusal
    tx.db.execute(_DECIDE, (outcome, made, tx.at, reason, command.after_id, one.after_run))
    if made is None:
        schedule_results.run_ended(tx, one.run_id, State.FAILED)


def cancel_due(tx: Transaction, placeholder: str, reason: str) -> None:
    """Prevent a downstream run that an `after` trigger has yet to create, and record `reason` for skipping it.

    `placeholder` is the temporary id of that run, from `schedule_followers.due_key`.
    """
    # The placeholder is `AFTER_ID/UPSTREAM_RUN_ID`.
    tx.db.execute(_DECIDE, (_SKIPPED, None, tx.at, reason, *placeholder.split("/")))
    schedule_results.run_ended(tx, placeholder, State.CANCELLED)


def _refuse_circles(tx: Transaction, command: c.PutAfter) -> None:
    """Reject a trigger that would form a cycle.

    A pipeline that runs after itself, directly or indirectly, would run forever. The search follows the triggers
    downstream from the pipeline, and has found a cycle if it reaches one of the pipeline's new upstream pipelines.
    """
    came_from: dict[str, str] = {command.definition: ""}
    waiting = [command.definition]
    upstream = {after.pipeline for after in command.rule.afters}
    while waiting:
        name = waiting.pop()
        if name in upstream:
            chain = [name]
            while came_from[chain[0]]:  # back to the start, which came from ""
                chain.insert(0, came_from[chain[0]])
            names = " → ".join(chain)
            raise PistageError(
                Code.CONFLICT,
                f"each would come after the other without end: {names} → {command.definition}",
                hint="remove one `after` trigger to break the cycle; pistage after ls lists them",
            )
        following = tx.db.execute(_NEXT, (command.project, name, command.definition)).fetchall()
        for (after,) in following:
            if after not in came_from:
                came_from[after] = name
                waiting.append(after)


def _refuse_too_many(tx: Transaction, command: c.PutAfter, after_id: str | None) -> None:
    if after_id is None:
        _LIMIT.refuse_unless_room(tx, command.project, most=limits.AFTERS_MAX)
    for after in command.rule.afters:
        (others,) = tx.db.execute(
            "SELECT COUNT(*) FROM after_pipeline WHERE project = ? AND pipeline = ? AND after_id IS NOT ?",
            (command.project, after.pipeline, after_id),
        ).fetchone()
        if others >= limits.AFTERS_OF_PIPELINE_MAX:
            raise PistageError(
                Code.CONFLICT, f"{others} definitions come after {after.pipeline!r} already", hint="remove some"
            )


def _id_of(tx: Transaction, project: str, definition: str) -> str | None:
    row = tx.db.execute(
        "SELECT id FROM after_rule WHERE project = ? AND definition = ?", (project, definition)
    ).fetchone()
    return None if row is None else str(row[0])

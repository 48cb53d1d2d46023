"""Stores `after` triggers, which run a pipeline after other pipelines, and creates each downstream run exactly once.

There are three tables:

- `after_rule` has one trigger for each downstream pipeline, whose name is in the column `definition`. Its `fence` is
  the Raft log index of its last change. A command with another fence was prepared for an older version of the trigger.
- `after_pipeline` lists the upstream pipelines of each trigger.
- `after_due` gets a row when an upstream run finishes. Its `outcome` is "" until the downstream run is decided.

The result of a scheduled run includes its downstream runs, so a schedule may be waiting for a run that is still due. It
knows that run by a placeholder id from `due_key`. `hand_over` replaces the placeholder with the run's real id. If the
run is never created, `run_ended` ends the wait.
"""

from __future__ import annotations

from typing import Any, assert_never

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
_FENCE_COLUMN = 4  # the position of `after_rule.fence` in a row of `_DUE`
_DECIDE = """
UPDATE after_due SET outcome = ?, made_run_id = ?, at = ?, reason = ?
WHERE after_id = ? AND run_id = ? AND outcome = ''
"""
# Deletes a trigger's decided rows, except for the newest :kept.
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
    fence = tx.index
    if after_id is None:
        identity = (command.id, command.project, command.definition)
        tx.db.execute(_INSERT, (*identity, command.owner, fence, tx.at, tx.at, *content))
        after_id = command.id
    else:
        tx.db.execute("DELETE FROM after_pipeline WHERE after_id = ?", (after_id,))
        tx.db.execute(_CHANGE, (command.owner, fence, tx.at, *content, after_id))
        tx.has_due_afters = True  # make the leader plan the trigger's due runs again, with the new fence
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
        elif row[_FENCE_COLUMN] != command.fence:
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
    outcome = _FAILED
    made = None  # the id of the downstream run, once it exists
    reason = command.reason[: limits.REASON_CHARS_MAX]
    schedule_followers.hand_over(tx, schedule_followers.due_key(command.after_id, one.after_run), one.run_id)
    if draft is not None:
        draft, origin = _authorized_draft_and_origin(tx, draft, one.after_run, row)
        try:
            make_runs(tx, origin, [(one.run_id, draft)])
        except PistageError as refusal:
            outcome = _SKIPPED
            reason = refusal.message
        else:
            inherit_starters(tx, one.run_id, one.after_run)
            copy_to_downstream(tx, one.run_id, one.after_run)
            # A plan with a `refusal` gives a run that only fails with that reason.
            outcome = _FAILED if draft.plan.refusal else _RAN
            made = one.run_id
            reason = draft.plan.refusal
    tx.db.execute(_DECIDE, (outcome, made, tx.at, reason, command.after_id, one.after_run))
    if made is None:
        schedule_results.run_ended(tx, one.run_id, State.FAILED)


def _authorized_draft_and_origin(
    tx: Transaction, draft: Draft, upstream_id: str, row: tuple[Any, ...]
) -> tuple[Draft, Origin]:
    """Prepare the downstream run for a row of `_DUE`. It will fail if the trigger's owner has lost their role."""
    depth, project, definition, owner, _fence, source, upstream_name, upstream_number, is_untrusted, stranger = row
    authorized = owners.fail_unless_authorized(tx, project, owner, draft, (DependentKind.AFTER, definition))
    origin = Origin(
        project=project,
        owner=owner,
        known_by=known_by_of(tx, project, DependentKind.AFTER, definition),
        source=source,
        trigger=Trigger(kind=Starter.RUN, name=f"{upstream_name}#{upstream_number}", run_id=upstream_id, depth=depth),
        # The downstream run inherits the upstream run's trust, and the external contributor behind it.
        is_untrusted=bool(is_untrusted),
        stranger=stranger,
    )
    return authorized, origin


def cancel_due(tx: Transaction, placeholder: str, reason: str) -> None:
    """Prevent a downstream run that an `after` trigger has yet to create, and record `reason` for skipping it.

    `placeholder` is the temporary id of that run, from `schedule_followers.due_key`.
    """
    after_id, upstream_run_id = placeholder.split("/")
    tx.db.execute(_DECIDE, (_SKIPPED, None, tx.at, reason, after_id, upstream_run_id))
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
            names = " → ".join(_chain_to(name, came_from))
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


def _chain_to(name: str, came_from: dict[str, str]) -> list[str]:
    """Return the pipelines from the start of the search to `name`. `came_from` maps the start to ""."""
    chain = [name]
    while predecessor := came_from[chain[0]]:
        chain.insert(0, predecessor)
    return chain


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

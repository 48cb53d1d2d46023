"""Stores `after` triggers, and creates each of their runs exactly once.

If the pipeline `deploy` runs after `build`, then `deploy` is downstream and has the trigger, and `build` is upstream.

1. `put` stores the trigger in `after_rule`, and its upstream pipelines in `after_pipeline`. The column `definition` is
   the downstream pipeline's name.
2. When an upstream run finishes, `after_due` gets a row with an empty `outcome`. The downstream run is then "due".
3. The leader plans that run, and `fire` creates it and sets `outcome`. The trigger's `fence` is the Raft log index of
   its last change, so a command with another fence was planned for an older version of the trigger.

The result of a scheduled run includes its downstream runs, so a schedule may wait for a run that is still due. It knows
that run by a placeholder id. Whatever decides a due run must therefore tell the schedule too.
"""

from __future__ import annotations

from typing import NamedTuple, assert_never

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
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

# The values of `after_due.outcome`.
_RAN = "ran"
_SKIPPED = "skipped"
_FAILED = "failed"

_INSERT = """
INSERT INTO after_rule (id, project, definition, owner, fence, created_at, at, spec, source, known_by)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHANGE = "UPDATE after_rule SET owner = ?, fence = ?, at = ?, spec = ?, source = ?, known_by = ? WHERE id = ?"
# Selects the pipelines that run after a given one, except the pipeline whose trigger is being replaced.
_DOWNSTREAM = """
SELECT DISTINCT after_rule.definition FROM after_pipeline JOIN after_rule ON after_rule.id = after_pipeline.after_id
WHERE after_pipeline.project = ? AND after_pipeline.pipeline = ? AND after_rule.definition <> ?
ORDER BY after_rule.definition
"""
# Selects a `_DueRun`.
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
# Deletes a trigger's decided rows, except for the newest :kept.
_FORGET = """
DELETE FROM after_due WHERE after_id = :id AND outcome <> '' AND run_id NOT IN (
  SELECT run_id FROM after_due WHERE after_id = :id AND outcome <> '' ORDER BY at DESC, run_id DESC LIMIT :kept)
"""
_LIMIT = SharedLimit(rows="after_rule", things="definitions that come after others", verb="after")


def carry_out(tx: Transaction, command: c.AfterCommand) -> dict[str, object]:
    """Apply a command that sets a trigger, deletes it, or creates its due runs."""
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
    """Create or update a trigger. Its runs that are already due will use the new pipeline file."""
    _refuse_cycle(tx, command)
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
    """Delete a trigger and its history. Its due runs are never created."""
    after_id = _id_of(tx, command.project, command.definition)
    if after_id is None:
        raise PistageError(
            Code.NOT_FOUND, f"{stable_repr(command.definition)} comes after nothing", hint="see pistage after ls"
        )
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
    verdicts = [_decide_due_run(tx, command, request, draft) for request in command.fires]
    tx.db.execute(_FORGET, {"id": command.after_id, "kept": limits.FIRES_KEPT})
    tx.has_due_afters = True  # make the leader check for remaining due runs
    return {"verdicts": verdicts}


def cancel_due(tx: Transaction, placeholder: str, reason: str) -> None:
    """Prevent a downstream run that an `after` trigger has yet to create, and record `reason` for skipping it.

    `placeholder` is the temporary id of that run, from `schedule_followers.due_key`.
    """
    after_id, upstream_run_id = placeholder.split("/")
    tx.db.execute(_DECIDE, (_SKIPPED, None, tx.at, reason, after_id, upstream_run_id))
    schedule_results.run_ended(tx, placeholder, State.CANCELLED)


class _DueRun(NamedTuple):
    """A downstream run that has yet to be created, with its trigger and its upstream run."""

    depth: int  # its position in a chain of triggers
    project: str
    pipeline: str
    owner: str
    fence: int
    source: str
    upstream_name: str
    upstream_number: int
    is_upstream_untrusted: int | None
    upstream_stranger: str | None  # the external contributor behind the upstream run


class _Decision(NamedTuple):
    """What became of a due run."""

    outcome: str
    reason: str
    run_id: str | None = None  # None if no run was created


def _decide_due_run(tx: Transaction, command: c.FireAfters, request: c.AfterFire, draft: Draft | None) -> str:
    """Create one downstream run and record the outcome. Return why the request is rejected, or "".

    `draft` is None if the leader could not plan the run.
    """
    upstream_id = request.after_run
    row = tx.db.execute(_DUE, (command.after_id, upstream_id)).fetchone()
    if row is None:
        return "it was decided before"
    due = _DueRun(*row)
    if due.fence != command.fence:
        return "the definition has changed"

    placeholder = schedule_followers.due_key(command.after_id, upstream_id)
    schedule_followers.hand_over(tx, placeholder, request.run_id)  # a schedule now waits for the run's real id
    if draft is None:
        decision = _Decision(_FAILED, command.reason[: limits.REASON_CHARS_MAX])
    else:
        decision = _create_run(tx, request, draft, due)
    tx.db.execute(_DECIDE, (decision.outcome, decision.run_id, tx.at, decision.reason, command.after_id, upstream_id))
    if decision.run_id is None:
        schedule_results.run_ended(tx, request.run_id, State.FAILED)
    return ""


def _create_run(tx: Transaction, request: c.AfterFire, draft: Draft, due: _DueRun) -> _Decision:
    """Try to create a downstream run. The run will fail if the trigger's owner has lost their role."""
    upstream_id = request.after_run
    upstream_title = f"{due.upstream_name}#{due.upstream_number}"
    draft = owners.fail_unless_authorized(tx, due.project, due.owner, draft, (DependentKind.AFTER, due.pipeline))
    origin = Origin(
        project=due.project,
        owner=due.owner,
        known_by=known_by_of(tx, due.project, DependentKind.AFTER, due.pipeline),
        source=due.source,
        trigger=Trigger(kind=Starter.RUN, name=upstream_title, run_id=upstream_id, depth=due.depth),
        is_untrusted=bool(due.is_upstream_untrusted),
        stranger=due.upstream_stranger,
    )
    try:
        make_runs(tx, origin, [(request.run_id, draft)])
    except PistageError as refusal:
        return _Decision(_SKIPPED, refusal.message)
    inherit_starters(tx, request.run_id, upstream_id)
    copy_to_downstream(tx, request.run_id, upstream_id)
    # A plan with a `refusal` gives a run that only fails with that reason.
    outcome = _FAILED if draft.plan.refusal else _RAN
    return _Decision(outcome, draft.plan.refusal, request.run_id)


def _refuse_cycle(tx: Transaction, command: c.PutAfter) -> None:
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
        for (downstream,) in tx.db.execute(_DOWNSTREAM, (command.project, name, command.definition)).fetchall():
            if downstream not in came_from:
                came_from[downstream] = name
                waiting.append(downstream)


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
                Code.CONFLICT,
                f"{others} definitions come after {stable_repr(after.pipeline)} already",
                hint="remove some",
            )


def _id_of(tx: Transaction, project: str, definition: str) -> str | None:
    row = tx.db.execute(
        "SELECT id FROM after_rule WHERE project = ? AND definition = ?", (project, definition)
    ).fetchone()
    return None if row is None else str(row[0])

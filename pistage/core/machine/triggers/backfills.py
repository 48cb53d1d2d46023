"""Starts and cancels backfills, which run a schedule for past dates.

A backfill's progress (its cursor) is saved in the same transaction that creates its next run.

A backfill `has_room` if it is running, has dates left, and has fewer unfinished runs than it may run in parallel. Its
`known_by` lists the users who could have started it in its owner's name, because they created the token that was used.
They must keep their role, just like the owner.
"""

from __future__ import annotations

from typing import Final

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.cron.backfills import Backfill, BackfillState
from pistage.core.machine.access import owners
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.runs import cancellation, initiators
from pistage.core.machine.runs.submissions import Draft, Origin, make_runs
from pistage.core.machine.schedule_history import backfill_rows, schedule_followers, schedule_results
from pistage.core.machine.triggers import afters
from pistage.core.model import Trigger
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.errors import Code, PistageError
from pistage.value import replace

_SCHEDULE: Final = "SELECT project, name, fence FROM schedule WHERE id = ?"
_FENCE_COLUMN: Final = 2  # the position of `fence` in that query; the fence changes whenever the schedule does


def start(tx: Transaction, command: c.StartBackfill) -> dict[str, object]:
    """Start a backfill, replacing the record of the schedule's previous one.

    Rejected while the previous backfill is active. A repeated request has no effect.
    """
    new = command.backfill
    last = backfill_rows.load(tx.db, command.backfill.schedule_id)
    if last is not None and last.id == new.id:
        return {"is_new": False}
    row = tx.db.execute(_SCHEDULE, (new.schedule_id,)).fetchone()
    if row is None or row[_FENCE_COLUMN] != command.fence:
        raise PistageError(Code.CONFLICT, "the schedule was changed just now", hint="try again")
    if last is not None and not last.is_over:
        message = f"the backfill by {last.owner} from {last.first_day} to {last.last_day} has not ended"
        raise PistageError(Code.CONFLICT, message, hint="only one backfill can run at a time: wait, or use --cancel")
    backfill_rows.save(tx, new)
    return {"is_new": True}


def cancel(tx: Transaction, command: c.CancelBackfill) -> dict[str, object]:
    """Cancel a backfill and its unfinished runs. A finished backfill is left unchanged."""
    record = backfill_rows.load(tx.db, command.schedule_id)
    if record is None:
        raise PistageError(Code.NOT_FOUND, "the schedule has had no backfill", hint="see pistage schedule show")
    # A stopped backfill counts as over, but tasks may still wait for the dates that it has not run. It can therefore
    # still be cancelled, which ends those waits.
    holds_waits = record.state is BackfillState.STOPPED and command_version(tx.db) >= versions.ACCEPTED_RUNS_SINCE
    if holds_waits or not record.is_over:
        reason = f"{command.owner} cancelled the backfill"
        backfill_rows.save(tx, replace(record, state=BackfillState.CANCELLED, reason=reason))
        for scheduled_run in record.running:
            _cancel_run(tx, scheduled_run, command.owner, reason)
    return {}


def fire(tx: Transaction, one: c.Fire, draft: Draft | None, source: str) -> str:
    """Apply the leader's decision on a backfill's next scheduled time: create its run, or stop or finish the backfill.

    `one` is the decision, and `draft` is the prepared run. If `one.reason` is set, the backfill stops with that reason.
    Otherwise, a `draft` of None means that no dates are left. Return "" if the decision was applied, or else the reason
    why not.
    """
    record = backfill_rows.load(tx.db, one.schedule_id)
    # The decision names the backfill and the cursor for which it was made. It is outdated if either has changed.
    if record is None or not record.has_room or (record.id, record.cursor) != (one.backfill, one.after):
        return "another leader decided meanwhile"
    project, name, _ = tx.db.execute(_SCHEDULE, (one.schedule_id,)).fetchone()
    if leaver := owners.first_without_role(tx, (record.owner, *record.known_by), project, Role.RUNNER):
        backfill_rows.stop(tx, one.schedule_id, f"{leaver}, who started it, has lost their role")
    elif one.reason:
        backfill_rows.stop(tx, one.schedule_id, one.reason[: limits.REASON_CHARS_MAX])
    elif draft is None:
        backfill_rows.save(tx, replace(record, cursor=record.until))
    elif reason := schedule_results.reason_to_wait(tx, draft.plan.scheduled):  # a conflicting run started meanwhile
        return reason
    else:
        trigger = Trigger(name=name, nominal=one.nominal)
        _run(tx, record, one, draft, Origin(project=project, owner=record.owner, source=source, trigger=trigger))
    return ""


def _cancel_run(tx: Transaction, scheduled_run: str, owner: str, reason: str) -> None:
    """Cancel one run of a backfill. If it has unfinished downstream runs from `after` triggers, cancel those."""
    for run_id in schedule_followers.unfinished_after(tx, scheduled_run) or [scheduled_run]:
        if schedule_followers.is_due_key(run_id):  # a placeholder for a downstream run that does not exist yet
            afters.cancel_due(tx, run_id, reason)
        else:
            cancellation.cancel(tx, c.CancelRun(at=tx.at, run_id=run_id, owner=owner, reason=reason))


def _run(tx: Transaction, record: Backfill, one: c.Fire, draft: Draft, origin: Origin) -> None:
    """Create the run for the next past date of a backfill, and save the backfill's progress.

    The progress is saved first, because a run with nothing to do finishes immediately and then updates the backfill.
    """
    time = draft.plan.scheduled or ScheduledTime(at="")
    moved = replace(record, cursor=one.nominal, last_at=time.at, running=(*record.running, one.run_id))
    started = record.started + 1
    # `total` was counted at the start. It can be exceeded if the backfill selects dates by their results, which change.
    backfill_rows.save(tx, replace(moved, started=started, total=max(record.total, started)))
    make_runs(tx, replace(origin, timezone=time.timezone, known_by=record.known_by), [(one.run_id, draft)])
    initiators.note_schedule(tx, one.run_id, origin.trigger.name)

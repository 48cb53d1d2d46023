"""Carries out the leader's decision about an occurrence ("fire") of a schedule: creates its run, or records why not.

A decision is a `Fire`. Its `nominal` is the occurrence's scheduled time. After an outage, one decision can cover
`count` missed occurrences, up to the time `until`. The module `schedules` has checked that the decision still applies.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.cron.schedules import Schedule
from pistage.core.machine import notices
from pistage.core.machine.access.owners import DependentKind, known_by_of
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import repository_id_of
from pistage.core.machine.runs import concurrency, initiators, untrusted
from pistage.core.machine.runs.submissions import Draft, Origin, make_runs
from pistage.core.machine.triggers import owners
from pistage.core.model import Starter, Trigger
from pistage.core.notices import MissedTimes
from pistage.core.plans.plan import Concurrency, Plan
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

#: Why a schedule with `once` is paused after its run.
PAUSED_AFTER_ONE_RUN: Final = "it was to run once, and did"
_RAN = "ran"
_SKIPPED = "skipped"
_FAILED = "failed"

_ADVANCE = "UPDATE schedule SET decided_until = ? WHERE id = ?"
_RECORD_FIRE = """
INSERT INTO fire (schedule_id, nominal, until, count, outcome, run_id, at, reason) VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
#: Deletes a schedule's old occurrences. The subquery finds the oldest one that stays. To keep 100, it must skip the
#: newest 99, so `:kept` is one less than the number to keep.
_FORGET = """
DELETE FROM fire WHERE schedule_id = :id AND nominal < (
  SELECT nominal FROM fire WHERE schedule_id = :id ORDER BY nominal DESC LIMIT 1 OFFSET :kept)
"""
_RUN_OF_TIME = "SELECT id FROM run WHERE schedule_id = ? AND nominal = ?"
_COUNT_WAITING_RUNS = """
SELECT COUNT(*) FROM run
WHERE concurrency = ? AND state IN ('pending', 'queued') AND cancel_reason IS NULL AND NOT is_backfill
"""


class FiringSchedule(Frozen):
    """The schedule that a decision is about."""

    id: str
    project: str
    name: str
    owner: str
    source: str  # the pipeline file that the schedule stores
    settings: Schedule
    dependent: tuple[DependentKind, str]  # what depends on the owner's access: the schedule, or its repository
    own_group: Concurrency  # for runs whose pipeline file defines no concurrency group


class FireDraft(NamedTuple):
    """The plan of a decision, prepared for creating a run."""

    draft: Draft
    source: str  # the pipeline file that was planned, or "" if it is the one that the schedule stores


def apply_decision(tx: Transaction, schedule: FiringSchedule, decision: c.Fire, planned: FireDraft | None) -> str:
    """Create the run that `planned` describes, if any, and record the outcome. Send notifications about a miss.

    Return a reason to pause the schedule, or "". It must be paused if its owner has lost access, or if it was to run
    only once and has run.
    """
    owner_refusal = ""  # why the owner may no longer start runs
    if planned is not None:
        owner_refusal = owners.refusal_of(tx, schedule.project, schedule.owner, schedule.dependent)
    result = _carry_out(tx, schedule, decision, planned, owner_refusal)
    _record(tx, schedule.id, decision, result)
    if _is_missed(decision, result):
        plan = None if planned is None else planned.draft.plan
        notices.times_missed(tx, schedule.id, _missed_times(schedule, decision, plan, result.reason))
    if owner_refusal:
        return owner_refusal
    return PAUSED_AFTER_ONE_RUN if schedule.settings.is_once and result.outcome == _RAN else ""


class _FireResult(NamedTuple):
    """What became of an occurrence, as it is recorded in the table `fire`."""

    outcome: str
    run_id: str | None
    reason: str


def _carry_out(
    tx: Transaction, schedule: FiringSchedule, decision: c.Fire, planned: FireDraft | None, owner_refusal: str
) -> _FireResult:
    earlier_run = tx.db.execute(_RUN_OF_TIME, (schedule.id, decision.nominal)).fetchone()
    # An existing run accounts only for the first occurrence of a range.
    is_missed_range = planned is None and _last_time_of(decision) != decision.nominal
    if earlier_run is not None and not is_missed_range:
        (run_id,) = earlier_run
        return _FireResult(_RAN, run_id, "it ran before its time, when a clock was ahead")
    if planned is None:
        # `is_covered` means that another run already covers the occurrence's date, so that nothing was missed.
        outcome = _SKIPPED if decision.is_covered else str(decision.outcome)
        return _FireResult(outcome, run_id=None, reason=decision.reason[: limits.REASON_CHARS_MAX])
    # If the owner has lost access, create a run that fails at once, which makes the problem visible.
    draft = owners.refused(tx, planned.draft, owner_refusal) if owner_refusal else planned.draft
    return _create_run(tx, schedule, decision, draft, planned.source or schedule.source)


def _record(tx: Transaction, schedule_id: str, decision: c.Fire, result: _FireResult) -> None:
    """Advance the schedule past the decided occurrences, and add them to its history."""
    until = _last_time_of(decision)
    outcome, run_id, reason = result
    tx.db.execute(_ADVANCE, (until, schedule_id))
    tx.db.execute(_RECORD_FIRE, (schedule_id, decision.nominal, until, decision.count, outcome, run_id, tx.at, reason))
    tx.db.execute(_FORGET, {"id": schedule_id, "kept": limits.FIRES_KEPT - 1})


def _last_time_of(decision: c.Fire) -> int:
    return decision.nominal if decision.until is None else decision.until


def _create_run(tx: Transaction, schedule: FiringSchedule, decision: c.Fire, draft: Draft, source: str) -> _FireResult:
    """Create the run for an occurrence, unless the schedule's overlap policy refuses it."""
    is_refused = bool(draft.plan.refusal)  # a rejected run finishes immediately, so it cannot overlap
    if not is_refused and draft.concurrency is None:
        draft = replace(draft, concurrency=schedule.own_group)
    origin = Origin(
        project=schedule.project,
        owner=schedule.owner,
        known_by=known_by_of(tx, schedule.project, *schedule.dependent),
        source=source,
        trigger=Trigger(kind=Starter.SCHEDULE, name=schedule.name, nominal=decision.nominal),
        schedule_id=schedule.id,
        timezone=schedule.settings.timezone,
    )
    try:
        _refuse_if_too_many_wait(tx, schedule.project, draft)
        make_runs(tx, origin, [(decision.run_id, draft.for_time(decision.scheduled))])
    except PistageError as refusal:
        return _FireResult(_SKIPPED, run_id=None, reason=f"overlap: {refusal.message}")
    initiators.note_schedule(tx, decision.run_id, schedule.name)
    return _FireResult(_FAILED if is_refused else _RAN, run_id=decision.run_id, reason=draft.plan.refusal)


def _refuse_if_too_many_wait(tx: Transaction, project: str, draft: Draft) -> None:
    """Raise PistageError `conflict` if too many runs already wait in the concurrency group of `draft`."""
    repository_id = repository_id_of(tx.db, project, draft.plan.git)
    # Group names have a prefix for their project and repository. A scheduled run has no external contributor.
    space = untrusted.group_namespace(project, stranger=None, repository_id=repository_id)
    (waiting,) = tx.db.execute(_COUNT_WAITING_RUNS, (concurrency.stored_group(space, draft.concurrency),)).fetchone()
    if waiting >= limits.SCHEDULE_QUEUED_MAX:
        raise PistageError(Code.CONFLICT, f"{waiting} runs wait for each other already")


def _is_missed(decision: c.Fire, result: _FireResult) -> bool:
    """Return whether to send notifications that an occurrence was missed."""
    if result.run_id is None and not decision.is_covered:
        return True
    # The leader sets `pipeline` only for a missed occurrence. It may also create a run that fails at once, to make the
    # miss visible. The occurrence then has a run, but is still reported.
    return bool(decision.pipeline) and result.outcome == _FAILED


def _missed_times(schedule: FiringSchedule, decision: c.Fire, plan: Plan | None, reason: str) -> MissedTimes:
    return MissedTimes(
        schedule=schedule.name,
        timezone=schedule.settings.timezone,
        pipeline=(decision.pipeline or schedule.name) if plan is None else plan.name,
        first=decision.nominal,
        last=decision.until or decision.nominal,
        count=decision.count,
        reason=reason,
        notify=decision.notify if plan is None else plan.notify,
    )

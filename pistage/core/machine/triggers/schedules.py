"""Stores cron schedules, and processes each occurrence ("fire") exactly once by creating a run or recording why not.

`nominal` is an occurrence's scheduled time. Two columns of `schedule` make the processing happen exactly once:

- `decided_until` is the time up to which occurrences have been processed. It never moves back. A decision applies only
  if it continues from exactly this time.
- `fence` is the log index of the schedule's last change. A decision that was made for another fence is rejected.

The leader sends each decision as a `Fire`, which is called `one` here. Its main fields are:

- `after`: the value of `decided_until` from which the leader started.
- `nominal`, `until` and `count`: the first and last occurrence that it decides, and their number. `until` is None for
  a single occurrence. After an outage, one decision can cover many missed ones.
- `plan`: an index into the command's plans, or None for no run. A `Draft` is such a plan, prepared for creating runs.
- `scheduled`: the date and time that the run is for. It is set if several occurrences share one plan.

For example, an hourly schedule that is processed up to 09:00 next gets a decision with `after` 09:00 and `nominal`
10:00. Applying it creates the run and moves `decided_until` to 10:00.

`command.since` is the time on the leader's clock before which the occurrences of a new or resumed schedule get no run.
`known_by` lists the users who created the API token that stored a schedule. They count as its owners too.
Each id that is appended to `tx.schedules` tells the leader to read that schedule again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple, assert_never

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.cron.schedules import Overlap, Schedule
from pistage.core.machine import notices
from pistage.core.machine.access.owners import DependentKind, known_by_of
from pistage.core.machine.access.rows import known_by_column
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repository_runs import repository_id_of
from pistage.core.machine.runs import concurrency, initiators, untrusted
from pistage.core.machine.runs.submissions import Draft, Origin, draft_of, make_runs
from pistage.core.machine.schedule_history import backfill_rows, removed_schedules, schedule_results
from pistage.core.machine.shared_limits import SharedLimit
from pistage.core.machine.triggers import backfills, owners
from pistage.core.model import Starter, Trigger
from pistage.core.notices import MissedTimes
from pistage.core.plans.plan import Concurrency, Overflow, Plan
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

_OVERFLOW: Final = {
    Overlap.SKIP: Overflow.REFUSE,
    Overlap.QUEUE: Overflow.QUEUE,
    Overlap.CANCEL_OLD: Overflow.CANCEL_OLD,
}
_RAN = "ran"
_SKIPPED = "skipped"
_FAILED = "failed"

PAUSED_BY_HAND: Final = "somebody paused it"
_ONCE: Final = "it was to run once, and did"
#: `_CHANGE` and `_ENABLE` only ever raise `decided_until`, so this value leaves it as it is.
_KEEP_DECIDED_UNTIL: Final = 0


class _Stored(NamedTuple):
    """The columns that `put` compares with a new version of a schedule: a row of `_OF_DEFINITION`, without the name."""

    id: str
    is_enabled: int
    paused_reason: str
    owner: str
    known_by: str | None  # as JSON, the users who created the token with which `owner` stored the schedule
    spec: str  # the `Schedule` as JSON
    action: str | None  # the registered action to run, if the schedule stores no pipeline source
    start_node: str | None  # the task to start at, as with `--from`
    sha256: str  # of the pipeline's source


_OF_DEFINITION = """
SELECT name, id, is_enabled, paused_reason, owner, known_by, spec, action, start_node, sha256 FROM schedule
WHERE project = ? AND definition = ?
"""
_INSERT = """
INSERT INTO schedule (id, project, name, definition, owner, fence, is_enabled, paused_reason, decided_until,
                      created_at, at, spec, action, start_node, sha256, source, known_by)
VALUES (?, ?, ?, ?, ?, ?, ?, '', ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_CHANGE = """
UPDATE schedule
SET owner = ?, fence = ?, is_enabled = ?, paused_reason = ?, decided_until = MAX(decided_until, ?), at = ?, spec = ?,
    action = ?, start_node = ?, sha256 = ?, source = ?, known_by = ?
WHERE id = ?
"""
_ENABLE = """
UPDATE schedule
SET fence = ?, is_enabled = ?, paused_reason = ?, decided_until = MAX(decided_until, ?), at = ? WHERE id = ?
"""
_OF_REPOSITORY = "SELECT id FROM schedule WHERE repository_id = ? ORDER BY id"
_FILE = """
SELECT schedule.file, repository.name FROM schedule JOIN repository ON repository.id = schedule.repository_id
WHERE schedule.project = ? AND schedule.name = ?
"""
_DELETE = "DELETE FROM schedule WHERE id = ?"
_KNOWN = """
SELECT id, project, name, owner, fence, is_enabled, decided_until, spec, source FROM schedule WHERE id = ?
"""
_DECIDE = "UPDATE schedule SET decided_until = ? WHERE id = ?"
_RECORD_FIRE = """
INSERT INTO fire (schedule_id, nominal, until, count, outcome, run_id, at, reason) VALUES (?, ?, ?, ?, ?, ?, ?, ?)
"""
#: Deletes a schedule's old occurrences. The subquery finds the oldest one that stays. To keep 100, it must skip the
#: newest 99, so `:kept` is one less than the number to keep.
_FORGET = """
DELETE FROM fire WHERE schedule_id = :id AND nominal < (
  SELECT nominal FROM fire WHERE schedule_id = :id ORDER BY nominal DESC LIMIT 1 OFFSET :kept)
"""
_MADE_BEFORE = "SELECT id FROM run WHERE schedule_id = ? AND nominal = ?"
_WAITING = """
SELECT COUNT(*) FROM run
WHERE concurrency = ? AND state IN ('pending', 'queued') AND cancel_reason IS NULL AND NOT is_backfill
"""
_LIMIT: Final = SharedLimit(rows="schedule", things="schedules", verb="cron")


def carry_out(tx: Transaction, command: c.ScheduleCommand) -> dict[str, object]:
    """Apply a command for schedules or backfills."""
    match command:
        case c.PutSchedules():
            return put(tx, command)
        case c.DeleteSchedule():
            return delete(tx, command)
        case c.EnableSchedule():
            return enable(tx, command)
        case c.FireSchedules():
            return fire(tx, command)
        case c.StartBackfill():
            return backfills.start(tx, command)
        case c.CancelBackfill():
            return backfills.cancel(tx, command)
        case _:
            assert_never(command)


def put(
    tx: Transaction, command: c.PutSchedules, identity: removed_schedules.ScheduleIdentity | None = None
) -> dict[str, object]:
    """Replace all schedules of a pipeline with those in the command.

    Unchanged schedules continue, and a schedule that a user paused stays paused. For a repository, the command holds
    just one schedule; pass its `identity`, so that a renamed schedule retains its history.
    """
    rows = tx.db.execute(_OF_DEFINITION, (command.project, command.definition))
    stored_by_name = {name: _Stored(*columns) for name, *columns in rows}
    _check_count_and_names(tx, command, stored_by_name.keys())
    sha256 = hashlib.sha256(command.source.encode()).hexdigest()
    names = [new.name for new in command.schedules]
    for name, stored in stored_by_name.items():
        if name not in names:
            drop(tx, stored.id)
    for new in command.schedules:
        if new.name in stored_by_name:
            _update(tx, command, new, stored_by_name[new.name], sha256)
        else:
            _insert(tx, command, new, identity, sha256)
    return {"names": names}


def _insert(
    tx: Transaction,
    command: c.PutSchedules,
    new: c.NewSchedule,
    identity: removed_schedules.ScheduleIdentity | None,
    sha256: str,
) -> None:
    """Store a new schedule. If it matches a removed schedule, it takes over that one's id and history."""
    spec = codec.to_json(Schedule, new.schedule)
    if identity is None:
        identity = removed_schedules.identity_of(new.name, command.definition, spec, repository_id=None, source="")
    former_id = removed_schedules.find(tx, command.project, identity)
    schedule_id = former_id or new.id
    tx.db.execute(
        _INSERT,
        (
            schedule_id,
            command.project,
            new.name,
            command.definition,
            command.owner,
            tx.index,  # fence
            int(new.schedule.is_enabled),
            command.since,  # decided_until
            tx.at,  # created_at
            tx.at,
            spec,
            command.action,
            command.start_node,
            sha256,
            command.source,
            known_by_column(command.known_by),
        ),
    )
    if former_id:
        # `revive` copies the removed schedule's progress. After a rename, it also returns why that one was paused.
        former_paused_reason = removed_schedules.revive(tx, former_id)
        if former_paused_reason == PAUSED_BY_HAND:
            _pause(tx, former_id, PAUSED_BY_HAND)
    tx.schedules.append(schedule_id)


def _update(tx: Transaction, command: c.PutSchedules, new: c.NewSchedule, stored: _Stored, sha256: str) -> None:
    """Replace the `stored` schedule with `new`, which has the same name. Do nothing if nothing has changed."""
    spec = codec.to_json(Schedule, new.schedule)
    known_by = known_by_column(command.known_by)
    is_paused_by_hand = stored.paused_reason == PAUSED_BY_HAND
    is_enabled = 0 if is_paused_by_hand else int(new.schedule.is_enabled)
    # Compared by value, since other versions of Pistage may write the same schedule differently.
    has_same_settings = codec.from_json_or_none(Schedule, stored.spec) == new.schedule
    has_same_pipeline = (stored.action, stored.start_node, stored.sha256) == (
        command.action,
        command.start_node,
        sha256,
    )
    # Whoever stores a schedule becomes its owner. All callers without a user account count as the same owner.
    is_taken_over = owners.is_takeover(tx, stored.owner, command.owner) or stored.known_by != known_by
    has_same_times = _times_of(stored.spec) == _times_of(spec)
    if not has_same_times:
        backfill_rows.stop(tx, stored.id, "the cron expression or the time zone of its schedule was changed")
        can_all_masters_store_change_time = backfill_rows.has_intervals(tx.db)
        if can_all_masters_store_change_time:
            tx.db.execute("UPDATE schedule SET retimed_at = ? WHERE id = ?", (command.since, stored.id))
    if has_same_settings and has_same_pipeline and not is_taken_over and stored.is_enabled == is_enabled:
        return
    # Occurrences that are already due still run, unless the schedule was paused or its times have changed.
    keeps_due_occurrences = stored.is_enabled and has_same_times
    decided_until = _KEEP_DECIDED_UNTIL if keeps_due_occurrences else command.since
    paused_reason = PAUSED_BY_HAND if is_paused_by_hand else ""
    tx.db.execute(
        _CHANGE,
        (
            command.owner,
            tx.index,  # fence
            is_enabled,
            paused_reason,
            decided_until,
            tx.at,
            spec,
            command.action,
            command.start_node,
            sha256,
            command.source,
            known_by,
            stored.id,
        ),
    )
    tx.schedules.append(stored.id)


def _pause(tx: Transaction, schedule_id: str, reason: str) -> None:
    is_enabled = 0
    tx.db.execute(_ENABLE, (tx.index, is_enabled, reason, _KEEP_DECIDED_UNTIL, tx.at, schedule_id))


def _resume(tx: Transaction, schedule_id: str, *, since: int) -> None:
    """Enable a schedule. Its occurrences up to the time `since` get no run."""
    is_enabled = 1
    paused_reason = ""
    tx.db.execute(_ENABLE, (tx.index, is_enabled, paused_reason, since, tx.at, schedule_id))


def _times_of(spec: str) -> tuple[str, str] | None:
    """Return a schedule's cron expression and time zone, or None if it is corrupt and so must be replaced."""
    schedule: Schedule | None = codec.from_json_or_none(Schedule, spec)
    return None if schedule is None else (schedule.cron, schedule.timezone)


def _check_count_and_names(tx: Transaction, command: c.PutSchedules, stored_names: Collection[str]) -> None:
    """Reject schedules that exceed the limit, repeat a name, or take the name of another pipeline's schedule."""
    names = {new.name for new in command.schedules}
    _LIMIT.refuse_unless_room(tx, command.project, most=limits.SCHEDULES_MAX, more=len(names) - len(stored_names))
    if len(names) < len(command.schedules):
        raise PistageError(Code.INVALID, "two of these schedules have one name", hint="give each a name of its own")
    for new in command.schedules:
        row = _named(tx, command.project, new.name)
        if row is None:
            continue
        _, definition = row
        if definition != command.definition:
            _refuse_if_of_repository(tx, command.project, new.name, "give this one another name")
            raise PistageError(
                Code.CONFLICT,
                f"there is a schedule {new.name!r} already, of {definition!r}",
                hint="give this one another name, or remove that one",
            )


def delete(tx: Transaction, command: c.DeleteSchedule) -> dict[str, object]:
    """Delete a schedule, unless it is declared in a repository's pipeline file."""
    hint = "remove it from that file on the default branch, or use pistage schedule pause"
    _refuse_if_of_repository(tx, command.project, command.name, hint)
    drop(tx, _required(tx, command.project, command.name))
    return {}


def drop(tx: Transaction, schedule_id: str) -> None:
    """Delete a schedule by id, even if it is declared in a repository's pipeline file."""
    notices.forget_schedule(tx, schedule_id)
    can_all_masters_keep_history = backfill_rows.has_intervals(tx.db)
    if can_all_masters_keep_history:
        backfill_rows.stop(tx, schedule_id, "its schedule was renamed or removed")
        removed_schedules.keep(tx, schedule_id)  # a later schedule may take over its history
    else:
        removed_schedules.delete_history(tx, schedule_id)
    tx.db.execute(_DELETE, (schedule_id,))
    tx.schedules.append(schedule_id)


def hand_over(tx: Transaction, repository_id: str, owner: str) -> None:
    """Transfer a repository's schedules to a new owner, and resume those that stopped because their owner lost the
    required role.
    """
    for (schedule_id,) in tx.db.execute(_OF_REPOSITORY, (repository_id,)).fetchall():
        hand_over_one(tx, schedule_id, owner)


def hand_over_one(tx: Transaction, schedule_id: str, owner: str) -> None:
    """Transfer a schedule to a new owner, and resume it if it stopped because its owner lost the required role."""
    sql = "UPDATE schedule SET owner = ?, known_by = NULL WHERE id = ? RETURNING paused_reason"
    ((reason,),) = tx.db.execute(sql, (owner, schedule_id)).fetchall()
    is_paused_because_of_owner = reason not in {"", PAUSED_BY_HAND, _ONCE}
    if is_paused_because_of_owner:
        _resume(tx, schedule_id, since=tx.at)
        tx.schedules.append(schedule_id)


def enable(tx: Transaction, command: c.EnableSchedule) -> dict[str, object]:
    """Pause or resume a schedule."""
    schedule_id = _required(tx, command.project, command.name)
    was = tx.db.execute("SELECT is_enabled, paused_reason FROM schedule WHERE id = ?", (schedule_id,)).fetchone()
    reason = "" if command.is_enabled else PAUSED_BY_HAND
    if was != (int(command.is_enabled), reason):
        # Occurrences during the pause are skipped, and processed occurrences are never reopened.
        until = command.since if command.is_enabled else _KEEP_DECIDED_UNTIL
        tx.db.execute(_ENABLE, (tx.index, int(command.is_enabled), reason, until, tx.at, schedule_id))
        tx.schedules.append(schedule_id)
    return {}


def fire(tx: Transaction, command: c.FireSchedules) -> dict[str, object]:
    """Create the runs of schedules whose time has come, following the leader's decisions in the command.

    In the result, `verdicts` has one string for each decision: "" if the decision was applied, or else the reason for
    rejecting it.
    """
    drafts = [draft_of(tx, one.plan) for one in command.plans]
    sources = [one.source for one in command.plans]
    verdicts = []
    for one in command.fires:
        known = _known(tx, one.schedule_id)
        if known is None or known.fence != one.fence or not (known.is_enabled or one.backfill):
            verdicts.append("the schedule has changed")
        elif one.backfill:  # `one.plan` is an index into the command's plans
            draft, source = (None, "") if one.plan is None else (drafts[one.plan], sources[one.plan])
            verdicts.append(backfills.fire(tx, one, draft, source))
        elif one.after != known.decided_until or one.nominal <= one.after:
            verdicts.append("another leader decided meanwhile")
        elif reason := schedule_results.reason_to_replan(tx, one.scheduled):
            verdicts.append(reason)  # another run has covered a part of the planned data interval meanwhile
        else:
            verdicts.append("")
            _decide(tx, known, one, drafts, sources)
        tx.schedules.append(one.schedule_id)
    return {"verdicts": verdicts}


def own_group(name: str, overlap: Overlap) -> Concurrency:
    """Return the concurrency group that a schedule's runs use if the pipeline file defines none."""
    return Concurrency(group=f"schedule {name}", limit=1, overflow=_OVERFLOW[overlap])


class _Known(Frozen, kw_only=False):
    """The columns of a stored schedule that are needed to process its occurrences, as selected by `_KNOWN`."""

    id: str
    project: str
    name: str
    owner: str
    fence: int
    is_enabled: int
    decided_until: int
    spec: str
    source: str


class _FireResult(NamedTuple):
    """What became of an occurrence, as it is recorded in the table `fire`."""

    outcome: str
    run_id: str | None
    reason: str


def _decide(tx: Transaction, known: _Known, one: c.Fire, drafts: Sequence[Draft], sources: Sequence[str]) -> None:
    """Apply the leader's decision about an occurrence, and record the outcome.

    A decision with a plan creates a run, unless the overlap policy refuses it. A missed occurrence sends notifications.
    The schedule is paused if its owner has lost access, or if it was to run only once and has run.
    """
    schedule: Schedule = codec.from_json(Schedule, known.spec)
    until = one.nominal if one.until is None else one.until
    dependent = _dependent_of(tx, known)
    stop_reason = ""  # why the owner may no longer start runs; checked only if a run is to be created
    if one.plan is not None:
        stop_reason = owners.refusal_of(tx, known.project, known.owner, dependent)
    made_before = tx.db.execute(_MADE_BEFORE, (known.id, one.nominal)).fetchone()
    # One decision may cover a range of missed occurrences. An existing run accounts only for the first of them.
    is_missed_range = one.plan is None and until != one.nominal
    if made_before is not None and not is_missed_range:
        (earlier_run_id,) = made_before
        result = _FireResult(_RAN, earlier_run_id, "it ran before its time, when a clock was ahead")
    elif one.plan is not None:
        # If the owner has lost access, create a run that fails at once, which makes the problem visible.
        draft = owners.refused(tx, drafts[one.plan], stop_reason) if stop_reason else drafts[one.plan]
        result = _create_run(tx, known, schedule, one, draft=draft, source=sources[one.plan], dependent=dependent)
    else:
        result = _result_without_plan(one)
    outcome, run_id, reason = result
    tx.db.execute(_DECIDE, (until, known.id))
    tx.db.execute(_RECORD_FIRE, (known.id, one.nominal, until, one.count, outcome, run_id, tx.at, reason))
    tx.db.execute(_FORGET, {"id": known.id, "kept": limits.FIRES_KEPT - 1})
    if _is_missed(one, result):
        plan = None if one.plan is None else drafts[one.plan].plan
        notices.times_missed(tx, known.id, _missed_times(known.name, schedule, one, plan, reason))
    if stop_reason or (schedule.is_once and outcome == _RAN):
        _pause(tx, known.id, stop_reason or _ONCE)


def _create_run(
    tx: Transaction,
    known: _Known,
    schedule: Schedule,
    one: c.Fire,
    *,
    draft: Draft,
    source: str,
    dependent: tuple[DependentKind, str],
) -> _FireResult:
    """Create the run for an occurrence, unless the schedule's overlap policy refuses it.

    `source` is the text of the pipeline file that was planned, or "" if that is the text which the schedule stores.
    """
    is_refused = bool(draft.plan.refusal)  # a rejected run finishes immediately, so it cannot overlap
    draft = draft if is_refused else _in_own_group(draft, known, schedule)
    trigger = Trigger(kind=Starter.SCHEDULE, name=known.name, nominal=one.nominal)
    origin = Origin(
        project=known.project,
        owner=known.owner,
        known_by=known_by_of(tx, known.project, *dependent),
        source=source or known.source,
        trigger=trigger,
        schedule_id=known.id,
        timezone=schedule.timezone,
    )
    try:
        _refuse_if_too_many_wait(tx, known, draft)
        make_runs(tx, origin, [(one.run_id, draft.for_time(one.scheduled))])
    except PistageError as refusal:
        return _FireResult(_SKIPPED, run_id=None, reason=f"overlap: {refusal.message}")
    initiators.note_schedule(tx, one.run_id, known.name)
    return _FireResult(_FAILED if is_refused else _RAN, run_id=one.run_id, reason=draft.plan.refusal)


def _result_without_plan(one: c.Fire) -> _FireResult:
    """Return the result of an occurrence for which the leader has decided not to create a run.

    `is_covered` means that another run already covers the occurrence's date, so that nothing was missed.
    """
    outcome = _SKIPPED if one.is_covered else str(one.outcome)
    return _FireResult(outcome, run_id=None, reason=one.reason[: limits.REASON_CHARS_MAX])


def _is_missed(one: c.Fire, result: _FireResult) -> bool:
    """Return whether to send notifications that an occurrence was missed."""
    if result.run_id is None and not one.is_covered:
        return True
    # The leader sets `pipeline` only for a missed occurrence. It may also create a run that fails at once, to make the
    # miss visible. The occurrence then has a run, but is still reported.
    return bool(one.pipeline) and result.outcome == _FAILED


def _dependent_of(tx: Transaction, known: _Known) -> tuple[DependentKind, str]:
    """Return what depends on the owner's access: the repository that declares the schedule, or else the schedule."""
    row = tx.db.execute(_FILE, (known.project, known.name)).fetchone()
    if row is None:
        return DependentKind.SCHEDULE, known.name
    _, repository = row
    return DependentKind.REPOSITORY, repository


def _missed_times(name: str, schedule: Schedule, one: c.Fire, plan: Plan | None, reason: str) -> MissedTimes:
    return MissedTimes(
        schedule=name,
        timezone=schedule.timezone,
        pipeline=(one.pipeline or name) if plan is None else plan.name,
        first=one.nominal,
        last=one.until or one.nominal,
        count=one.count,
        reason=reason,
        notify=one.notify if plan is None else plan.notify,
    )


def _in_own_group(draft: Draft, known: _Known, schedule: Schedule) -> Draft:
    """Put a schedule's run into a concurrency group with a limit of one, unless its pipeline file defines a group."""
    if draft.concurrency is not None:
        return draft
    return replace(draft, concurrency=own_group(known.name, schedule.overlap))


def _refuse_if_too_many_wait(tx: Transaction, known: _Known, draft: Draft) -> None:
    """Raise PistageError `conflict` if too many runs already wait in the concurrency group of `draft`."""
    repository_id = repository_id_of(tx.db, known.project, draft.plan.git)
    # Group names have a prefix for their project and repository. A scheduled run has no external contributor.
    space = untrusted.group_namespace(known.project, stranger=None, repository_id=repository_id)
    (waiting,) = tx.db.execute(_WAITING, (concurrency.stored_group(space, draft.concurrency),)).fetchone()
    if waiting >= limits.SCHEDULE_QUEUED_MAX:
        raise PistageError(Code.CONFLICT, f"{waiting} runs wait for each other already")


def _known(tx: Transaction, schedule_id: str) -> _Known | None:
    row = tx.db.execute(_KNOWN, (schedule_id,)).fetchone()
    return None if row is None else _Known(*row)


def _named(tx: Transaction, project: str, name: str) -> tuple[str, str] | None:
    """Return the id of the schedule `name` and the name of its pipeline, or None if there is no such schedule."""
    found: tuple[str, str] | None = tx.db.execute(
        "SELECT id, definition FROM schedule WHERE project = ? AND name = ?", (project, name)
    ).fetchone()
    return found


def _required(tx: Transaction, project: str, name: str) -> str:
    row = _named(tx, project, name)
    if row is None:
        raise PistageError(Code.NOT_FOUND, f"no schedule {name!r}", hint="see pistage schedule ls")
    schedule_id, _ = row
    return schedule_id


def _refuse_if_of_repository(tx: Transaction, project: str, name: str, hint: str) -> None:
    row = tx.db.execute(_FILE, (project, name)).fetchone()
    if row is not None:
        file, repository = row
        raise PistageError(Code.CONFLICT, f"the schedule {name!r} is set by {file} of {repository}", hint=hint)

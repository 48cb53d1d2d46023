"""Limits the notifications about a schedule that misses its occurrences (scheduled times).

A schedule that fires every minute could otherwise send one every minute. So each notification starts a "quiet time",
in which further misses are not reported. The exception is that the schedule becomes "stalled", by missing three
occurrences in a row. That counts as a failure, and reaches the channels that subscribe to failures.
"""

from __future__ import annotations

from pistage.core import codec, limits
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.machine.outcome import Transaction
from pistage.core.model import State
from pistage.core.notices import (
    MissedTimes,
    NoticeEvent,
)
from pistage.value import Frozen, replace

# Finds a run of a schedule whose scheduled time (`nominal`) is after the given time.
_RUN_SINCE = "SELECT 1 FROM run WHERE schedule_id = ? AND nominal > ? LIMIT 1"
# Whether none of a schedule's last three occurrences (`fire`) has started a run. SUM counts those without a run.
_IS_STALLED = """
SELECT SUM(run_id IS NULL) = 3 FROM (SELECT run_id FROM fire WHERE schedule_id = ? ORDER BY nominal DESC LIMIT 3)
"""
_LAST_MISSED = "SELECT created_at, missed FROM delivery WHERE run_id = ? ORDER BY position DESC LIMIT 1"
_EXTEND_MISSED = "UPDATE delivery SET missed = ? WHERE run_id = ? AND created_at = ?"


class MissedReport(Frozen):
    """The missed occurrences to report, and the kinds of events ("occasions") whose subscribers are notified."""

    missed: MissedTimes
    occasions: frozenset[str]


def merge_or_report(tx: Transaction, schedule_id: str, missed: MissedTimes) -> MissedReport | None:
    """Return what a new notification must report, or None if none is needed.

    If the current command has already created one for the schedule, `missed` is added to that one instead.
    """
    previous_at, previous_json = tx.db.execute(_LAST_MISSED, (schedule_id,)).fetchone() or (0, "")
    previous: MissedTimes | None = codec.from_json_or_none(MissedTimes, previous_json)
    occasions: frozenset[str] = frozenset({NoticeEvent.MISSED})
    if _is_stalled(tx, schedule_id):
        missed = replace(missed, is_stalled=True)
        occasions = occasions | {State.FAILED}

    if previous is None:
        return MissedReport(missed=missed, occasions=occasions)
    if previous_at == tx.at:  # the previous notification has not been sent yet
        merged_json = codec.to_json(MissedTimes, _extended(previous, missed))
        tx.db.execute(_EXTEND_MISSED, (merged_json, schedule_id, previous_at))
        return None
    has_run_since = tx.db.execute(_RUN_SINCE, (schedule_id, previous.last)).fetchone() is not None
    if not _is_in_quiet_time(tx.at - previous_at, has_run=has_run_since):
        return MissedReport(missed=missed, occasions=occasions)
    if missed.is_stalled and not previous.is_stalled:
        return MissedReport(missed=missed, occasions=occasions - {NoticeEvent.MISSED})
    return None


def _is_stalled(tx: Transaction, schedule_id: str) -> bool:
    if command_version(tx.db) < versions.STALLED_SCHEDULES_SINCE:  # older masters do not detect stalls
        return False
    return bool(tx.db.execute(_IS_STALLED, (schedule_id,)).fetchone()[0])


def _extended(previous: MissedTimes, missed: MissedTimes) -> MissedTimes:
    """Return the occurrences of `previous`, continued by those of `missed`."""
    # A count of None means too many to count. If either count is None, the total is None too.
    total: int | None
    if not previous.count:
        total = previous.count
    elif not missed.count:
        total = missed.count
    else:
        total = previous.count + missed.count
    return replace(previous, last=missed.last, count=total)


def _is_in_quiet_time(elapsed_ms: int, *, has_run: bool) -> bool:
    """Return whether it is too early to report missed occurrences again, `elapsed_ms` after the last notification.

    If the schedule has started a run in the meantime (`has_run`), a miss is news, and the quiet time is an hour.
    Otherwise the notification is only a reminder, and the quiet time is almost a day.
    """
    quiet_ms = limits.MISSED_QUIET_MS if has_run else limits.MISSED_REMINDER_MS
    return 0 <= elapsed_ms < quiet_ms

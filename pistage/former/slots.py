"""Compatibility shim for the way in which release 0.4.0 read a schedule's results: one result per time slot.

A slot is the interval between two consecutive times of the schedule's current cron expression.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from pistage.core.cron.backfills import TimeState
from pistage.core.cron.days import Slot
from pistage.master.state.database import Snapshot

_RESULTS: Final = """
SELECT nominal, run_id, state FROM time_result WHERE schedule_id = ? AND nominal >= ? AND nominal < ?
"""


async def results_of(snapshot: Snapshot, schedule_id: str, slots: Sequence[Slot]) -> list[tuple[TimeState, str]]:
    """Return the outcome of a schedule's runs for each of the consecutive time ranges in `slots`.

    Each outcome is a pair of a state and the id of the run that had that state. If a range has several runs, an
    unfinished run is preferred, and otherwise the newest. The id is "" if the range has no run.
    """
    if not slots:
        return []
    forgotten = await snapshot.value("SELECT forgotten_until FROM schedule WHERE id = ?", (schedule_id,))
    found = [(TimeState.UNKNOWN if forgotten and one.since <= forgotten else TimeState.MISSING, "") for one in slots]
    for nominal, run_id, state in await snapshot.rows(_RESULTS, (schedule_id, slots[0].since, slots[-1].until)):
        at = bisect_right(slots, nominal, key=lambda slot: slot.since) - 1
        # An unfinished run takes precedence, since a backfill must wait for it. Otherwise the newest run does.
        decides = (state == TimeState.RUNNING, run_id) > (found[at][0] is TimeState.RUNNING, found[at][1])
        if nominal < slots[at].until and decides:
            found[at] = (TimeState(state), run_id)
    return found

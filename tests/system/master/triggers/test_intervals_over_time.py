"""Tests that the time intervals covered by a cron schedule's runs never overlap, over years of edits to the schedule.

They run in simulated time. Every gap between intervals must be reported, and it must be possible to backfill it (run it
later).
"""

from collections import Counter
from typing import Any

import pytest

from pistage.core.cron import timeline
from pistage.core.machine.schedule_history import removed_schedules, schedule_followers
from pistage.master.consensus import due_work
from pistage.master.triggers import schedules
from tests.support import nightly
from tests.support.master.triggers.histories import DAY_S, START_MS, History


@pytest.fixture(autouse=True)
def steady_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the leader sleep until something happens: the simulated clock is never set, and no wake-up may be lost."""
    monkeypatch.setattr(schedules, "_CHECK_EVERY_S", 30.0 * DAY_S)
    monkeypatch.setattr(due_work, "_CHECK_EVERY_S", 30.0 * DAY_S)


def simulate(seed: int, *, is_daily: bool, days: int = 730) -> Counter[str]:
    history = History(seed, is_daily=is_daily)
    try:
        history.live(days)
    finally:
        history.close()
    return +history.reached


@pytest.mark.parametrize("seed", range(3, 3 + nightly.seeds(1, 40)))
def test_two_years_of_edits_leave_no_overlap_and_no_unreported_gap(seed: int) -> None:
    reached = simulate(seed, is_daily=seed % 4 in {1, 2})
    events = {"edit", "backfill", "rename", "delete_and_revert", "pause", "restore"}
    if seed not in nightly.EXPLORED_SEEDS:
        assert reached.keys() >= {*events, "a gap is missing", "a gap is failed"}


def test_a_daily_schedule_runs_each_date_once_across_zones() -> None:
    assert simulate(1, is_daily=True, days=150)["a date differs from its time"]


def test_a_regular_run_costs_no_more_after_a_long_history() -> None:
    def count_steps(results: int) -> int:
        history, steps = History(0, is_daily=True), []
        history.is_deadly, history.failure_rate = False, 0
        rows = [(history.row[0], START_MS - day * DAY_S * 1000, f"old{day}") for day in range(1, results + 1)]
        sql = "INSERT INTO time_result (schedule_id, nominal, run_id, state) VALUES (?, ?, ?, 'succeeded')"
        history.db.executemany(sql, rows)
        history.db.set_progress_handler(lambda: steps.append(1), 1)
        history.wait(3 * DAY_S)
        history.close()
        assert len(history.oracle.loads) == 3
        return len(steps)

    assert count_steps(5_000) <= 1.02 * count_steps(5)


_note_end = schedule_followers.note_end
FAULTS: dict[str, tuple[Any, str, Any]] = {
    "a rename loses the history": (removed_schedules, "find", lambda *_: None),
    "followers do not count": (
        schedule_followers,
        "note_end",
        lambda tx, run_id, state, _: _note_end(tx, run_id, state, ()),
    ),
    "gaps are not reported": (timeline.Timeline, "_uncovered", lambda *_: None),
    "a date may run twice": (timeline, "_is_daily", lambda _: False),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_checker_detects_a_deliberately_introduced_fault(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(
        AssertionError, match=r"an overlap|reported gaps|skipped or repeated|did not wait|twice at once"
    ):
        simulate(1, is_daily=True, days=150)

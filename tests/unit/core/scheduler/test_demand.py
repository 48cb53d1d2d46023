"""Test that computing the autoscaling demand (how many waiting tasks need more agents) stays cheap with many runs."""

import cProfile
import gc
import pstats

import pytest

from pistage.core import changes as ch
from pistage.core.demand import demands_of
from pistage.core.scheduler import View
from pistage.core.scheduler.demand import LINES_MAX, shortages
from tests.support.core.plans import a_plan


@pytest.mark.parametrize(
    ("queue", "group", "count"),
    [("q", "", 2_000), ("q", "g", 1), ("q{}", "", LINES_MAX), ("q", "g{}", LINES_MAX), ("full", "g{}", 0)],
)
def test_call_count_is_independent_of_the_number_of_waiting_runs(queue, group, count):
    view, calls = View(), []
    view.take(ch.QueueChanged(ch.QueueSettings(name="full", limit=1)), 0)
    view.take(ch.RunActivated("first", "full", None), 0)
    alike = {"position": 0, "name": "t", "owner": "o", "priority": 0, "ready_at": 0, "demand": demands_of(a_plan())[0]}
    for numbers in (range(200), range(200, 2_000)):
        for n in numbers:
            own = {"run_id": f"r{n}", "created_at": n, "queue": queue.format(n), "group": group.format(n) or None}
            view.take(ch.TaskQueued(ch.WaitingTask(**alike, **own, group_limit=1)), 0)
        gc.collect()  # else generators of other views may be closed meanwhile
        with cProfile.Profile() as profile:
            found = shortages(view, 0)
        calls.append(sum(one[1] for (file, *_), one in pstats.Stats(profile).stats.items() if "core/scheduler" in file))
    assert sum(one.tasks for one in found) == count
    assert calls[0] == calls[1] > 0

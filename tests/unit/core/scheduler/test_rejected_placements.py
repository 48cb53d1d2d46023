"""Tests that the scheduler keeps concurrency limits correct when one of its task assignments is rejected.

The scheduler proposes each assignment of a task to an agent (a placement), and the masters' state machine may reject
it.
"""

from pistage.core import changes as ch
from tests.support.core.scheduler.views import Desk


def test_run_over_the_limit_stays_blocked_after_a_rejection() -> None:
    """Found by the simulator: each task held the run's slot for the next one, so all were rejected forever."""
    desk = Desk()
    desk.agent(slots=4)
    desk.take(ch.QueueChanged(ch.QueueSettings(name="q", limit=2)))
    desk.task("other", queue="q")
    assert list(desk.places()) == ["other"]
    one = desk.task("one", run_id="r", queue="q")
    desk.task("two", run_id="r", queue="q")
    assert [placement.task for placement in desk.decide().placements] == ["one", "two"]
    desk.take(ch.QueueChanged(ch.QueueSettings(name="q", limit=1)))  # so both placements are rejected
    desk.view.give_back(one.id)
    assert desk.decide().placements == ()


def test_run_keeps_its_concurrency_slot_if_only_one_placement_is_rejected() -> None:
    desk = Desk()
    desk.agent(slots=4)
    one = desk.task("one", run_id="r", group="p/g", group_limit=1)
    desk.task("two", run_id="r", group="p/g", group_limit=1)
    assert len(desk.decide().placements) == 2
    desk.view.give_back(one.id)
    desk.commit("two", "a1")
    desk.task("stranger", group="p/g", group_limit=1)
    assert desk.places() == {"one": "a1"}

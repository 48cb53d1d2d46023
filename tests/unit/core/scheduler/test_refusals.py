"""Runs whose placements the state machine refuses."""

from pistage.core import changes as ch
from tests.support.core.scheduler.views import Desk


def test_a_run_over_the_limit_stays_blocked_while_its_placements_are_refused() -> None:
    """Found by the simulator: each task kept the run's place open for the next, and all were refused for ever."""
    desk = Desk()
    desk.agent(slots=4)
    desk.take(ch.QueueChanged(ch.QueueSettings(name="q", limit=2)))
    desk.task("other", queue="q")
    assert list(desk.places()) == ["other"]
    one = desk.task("one", run_id="r", queue="q")
    desk.task("two", run_id="r", queue="q")
    assert [placement.task for placement in desk.decide().placements] == ["one", "two"]
    desk.take(ch.QueueChanged(ch.QueueSettings(name="q", limit=1)))  # and both are refused
    desk.view.give_back(one.id)
    assert desk.decide().placements == ()


def test_a_run_places_its_other_tasks_once_one_placement_is_committed() -> None:
    desk = Desk()
    desk.agent(slots=4)
    one = desk.task("one", run_id="r", group="p/g", group_limit=1)
    desk.task("two", run_id="r", group="p/g", group_limit=1)
    assert len(desk.decide().placements) == 2
    desk.view.give_back(one.id)
    desk.commit("two", "a1")
    desk.task("stranger", group="p/g", group_limit=1)
    assert desk.places() == {"one": "a1"}

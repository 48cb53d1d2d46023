"""Blocked shapes: tasks for which no agent has room are tried again once there is some."""

from pistage.core import changes as ch
from tests.support.core.scheduler.views import Desk, needs_label


def test_room_that_became_free_without_waiting_tasks_is_used_by_the_next_one() -> None:
    """Found by the simulator, in a version that looked only at those who waited when the room came."""
    desk = Desk()
    desk.agent("a1")
    first = desk.task("first", constraints=needs_label("ssd"))
    assert desk.places() == {}
    desk.take(ch.TaskUnqueued(*first.id))
    desk.agent("a2", labels={"ssd": ""})
    assert desk.places() == {}
    desk.task("second", constraints=needs_label("ssd"))
    assert desk.places() == {"second": "a2"}

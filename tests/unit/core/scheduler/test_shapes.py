"""Test that the scheduler notices new agent capacity for a kind of task that found no capacity earlier.

Tasks with the same project and agent requirements are one kind, called a "shape".
"""

from pistage.core import changes as ch
from tests.support.core.scheduler.views import Desk, needs_label


def test_capacity_added_while_nothing_waits_is_used_later() -> None:
    """The simulator found this in a version that only retried the tasks waiting when the capacity appeared."""
    desk = Desk()
    desk.agent("a1")
    first = desk.task("first", constraints=needs_label("ssd"))
    assert desk.places() == {}
    desk.take(ch.TaskUnqueued(*first.id))
    desk.agent("a2", labels={"ssd": ""})
    assert desk.places() == {}
    desk.task("second", constraints=needs_label("ssd"))
    assert desk.places() == {"second": "a2"}

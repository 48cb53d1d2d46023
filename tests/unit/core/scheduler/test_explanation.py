"""Tests of the scheduler's explanations of why a task waits."""

import pytest

from pistage.core import changes as ch
from pistage.core.plans.plan import Resources
from pistage.core.scheduler import Explainer
from tests.support.core.scheduler.views import GIB, Desk, needs_label


@pytest.fixture
def desk() -> Desk:
    return Desk()


def brief(desk: Desk, name: str = "t") -> str:
    assert desk.places() == {}
    return desk.explain(name).brief


def test_explanation_reports_that_no_agent_has_registered(desk: Desk) -> None:
    desk.task()
    assert brief(desk).startswith("no agent has registered (`pistage agent token` adds one")


@pytest.mark.parametrize(
    ("agent", "task", "said"),
    [
        ({"is_present": False}, {}, "a1: not connected"),
        ({"is_draining": True}, {}, "a1: draining"),
        ({"is_up": False, "reason": "silent for 30 s"}, {}, "a1: lost: silent for 30 s"),
        ({"runtimes": ("sandbox",)}, {}, "a1: has no engine to run images with, and ignore_images is not set"),
        (
            {"runtimes": ("sandbox",), "ignores_images": True},
            {"needs_containers": True},
            "a1: has no engine for networks and services",
        ),
        (
            {"runtimes": ("sandbox",), "ignores_images": True},
            {"needs_containers": True, "traits": ("private_engine",)},
            "a1: has no engine for `build` and `docker: true`",
        ),
        ({}, {"constraints": needs_label("gpu=true")}, "a1: label gpu=true is missing"),
        (
            {},
            {"resources": Resources(memory_bytes=8 * GIB)},
            "a1: has 1.0 GiB of memory, 8.0 requested",
        ),
        ({}, {"resources": Resources(cpus_milli=64_000)}, "a1: has 4 CPUs, 64 requested"),
        ({}, {"resources": Resources(gpus=1)}, "a1: has no GPUs, 1 requested"),
    ],
)
def test_every_obstacle_on_an_agent_is_named(
    desk: Desk, agent: dict[str, object], task: dict[str, object], said: str
) -> None:
    desk.agent(**agent)
    desk.task(**task)
    assert brief(desk) == said


def test_free_resources_are_shown_with_the_requested_ones(desk: Desk) -> None:
    desk.agent(slots=2, memory_bytes=4 * GIB, gpus=1)
    desk.task("one", resources=Resources(memory_bytes=GIB * 4 // 5, cpus_milli=3000, gpus=1))
    assert desk.places() == {"one": "a1"}
    desk.task("two", resources=Resources(memory_bytes=4 * GIB, cpus_milli=2000, gpus=1))
    assert brief(desk, "two") == "a1: 1.0 of 2.0 CPUs free, 3.2 of 4.0 GiB free, 0 of 1 GPUs free"
    desk.task("three")
    assert desk.places() == {"three": "a1"}
    desk.task("four")
    assert brief(desk, "four") == "a1: 0 of 2 slots free"


def test_task_waiting_for_capacity_is_distinguished_from_one_no_agent_can_run(desk: Desk) -> None:
    desk.agent("a1", slots=1)
    desk.agent("a2", is_present=False)
    desk.task("busy")
    desk.places()
    desk.task("waits")
    desk.task("huge", resources=Resources(cpus_milli=64_000))
    desk.task("labelled", constraints=needs_label("gpu"))
    assert desk.places() == {}
    assert {name: desk.explain(name).is_placeable for name in ("waits", "huge", "labelled")} == {
        "waits": True,
        "huge": False,
        "labelled": False,
    }


def test_queue_position_counts_tasks_ahead_and_names_their_owner(desk: Desk) -> None:
    desk.agent(slots=1)
    for number in range(10):
        desk.task(f"a{number}", owner="ann")
    assert list(desk.places()) == ["a0"]
    for number in range(3):
        desk.task(f"b{number}", owner="bob")
    turn = desk.explain("b2").turn
    assert turn is not None
    assert (turn.place, turn.count, turn.behind) == (5, 12, "bob")
    turn = desk.explain("a9").turn
    assert turn is not None
    assert (turn.place, turn.count) == (12, 12)


def test_a_full_group_or_queue_is_explained_with_its_running_runs(desk: Desk) -> None:
    desk.agent(slots=10)
    desk.take(ch.QueueChanged(ch.QueueSettings(name="q", limit=1)))
    desk.task("one", group="default/deploy", group_limit=1)
    desk.task("two", queue="q")
    assert len(desk.places()) == 2
    desk.task("three", group="default/deploy", group_limit=1)
    desk.task("four", queue="q")
    assert brief(desk, "three") == "concurrency group deploy: 1 of 1 running (one)"
    assert brief(desk, "four") == "queue q: 1 of 1 runs running (two)"


def test_a_backoff_is_explained_with_its_remaining_time(desk: Desk) -> None:
    desk.agent()
    desk.task("t", ready_at=desk.now + 2_500)
    assert brief(desk) == "retries in 2.5 s"


def test_obstacle_shared_by_agents_is_reported_once(desk: Desk) -> None:
    for name in ("a1", "a2", "a3"):
        desk.agent(name, is_draining=name != "a2", is_present=name != "a2")
    desk.task()
    assert brief(desk) == "2 agents: draining; a2: not connected"


def test_obstacles_on_many_agents_are_summarised(desk: Desk) -> None:
    for number in range(8):
        desk.agent(f"a{number}", memory_bytes=(number + 1) * GIB)
    desk.task(resources=Resources(memory_bytes=64 * GIB))
    assert brief(desk).endswith("; and 3 more agents")
    assert len(desk.explain("t").agents) == 8


def test_an_explainer_also_explains_tasks_queued_after_it_was_made(desk: Desk) -> None:
    desk.task("first", owner="ann")
    explainer = Explainer(desk.view, desk.now)
    assert explainer.explain(desk.waiting["first"].id) is not None
    for name, owner in (("second", "bob"), ("third", "ann")):
        desk.task(name, owner=owner)
        found = explainer.explain(desk.waiting[name].id)
        assert found is not None and found.turn is not None
        assert found.turn.place <= found.turn.count

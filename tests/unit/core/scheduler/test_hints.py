"""Hints from earlier runs break the scheduler's ties, and decide nothing else."""

from random import Random
from typing import Any

import pytest

from pistage.core.changes import RunEnded, RunReprioritised
from pistage.core.scheduler.demand import shortages
from pistage.core.scheduler.hints import PastTask, TaskHint, hint_for, hints_of
from tests.support.core.scheduler.views import Desk


def queue_run(desk: Desk, run_id: str, paths_s: dict[str, int], agent_id: str = "", **given: Any) -> None:
    for name in paths_s:
        desk.task(name, run_id=run_id, **given)
    desk.view.remember(run_id, [{name: TaskHint(agent_id=agent_id, path_s=one) for name, one in paths_s.items()}])


@pytest.mark.parametrize("seed", range(10))
def test_path_is_the_longest_of_all_chains(seed: int) -> None:
    rng, tasks = Random(seed), list[PastTask]()
    for name in "abcdefghij":
        needs = [one.name for one in tasks if rng.random() < 0.3]
        tasks.append(PastTask(name=name, needs=needs, agent_id="a1", duration_ms=rng.randrange(9_000)))
    rng.shuffle(tasks)
    chains = [[one] for one in tasks]
    for chain in chains:
        chains.extend([*chain, one] for one in tasks if chain[-1].name in one.needs)
    for task in tasks:
        longest = max(sum(one.duration_ms for one in chain) for chain in chains if chain[0] is task)
        assert hints_of(tasks)[task.name].path_s == longest // 1000


def test_hint_has_the_latest_agent_and_the_longest_recent_path() -> None:
    history = [{}, *({"t": TaskHint(agent_id=f"a{one}", path_s=one)} for one in (1, 2, 3, 99))]
    assert hint_for("t", history) == TaskHint(agent_id="a1", path_s=3)


def test_longest_path_goes_first_only_within_its_run() -> None:
    desk = Desk()
    queue_run(desk, "r1", {"a": 1, "b": 5, "c": 1})
    queue_run(desk, "r2", {"d": 50, "e": 90})
    desk.take(RunReprioritised("r2", 0))  # queues its tasks again
    desk.agent(slots=5)
    assert list(desk.places()) == ["b", "a", "c", "e", "d"]


@pytest.mark.parametrize("seed", range(10))
def test_hints_change_neither_the_turns_of_runs_nor_the_demand(seed: int) -> None:
    def outcome(scale: int) -> object:
        rng, desk = Random(seed), Desk()
        for run in "rstuvw":
            paths_s = {f"{run}{one}": scale * rng.randrange(99) for one in range(3)}
            queue_run(desk, run, paths_s, "a2" * scale, owner=rng.choice("op"), gang=rng.choice((None, "g")))
        demand = shortages(desk.view, desk.now, is_detailed=True)
        desk.agent("a1", slots=20)
        desk.agent("a2", slots=20)
        return demand, [name[0] for name in desk.places()]

    assert outcome(1) == outcome(0)


def test_last_agent_is_preferred_only_at_equal_load() -> None:
    desk = Desk()
    desk.agent("a1")
    desk.agent("a2")
    queue_run(desk, "r", {"a": 0, "b": 0, "c": 0}, "a2")
    assert desk.places() == {"a": "a2", "b": "a1", "c": "a2"}


@pytest.mark.parametrize(
    ("agent", "task"),
    [
        ({"is_present": False}, {}),
        ({"is_draining": True}, {}),
        ({"gpus": 1}, {}),
        ({"name": "a3"}, {}),
        ({}, {"tried_on": frozenset({"a2"})}),
    ],
)
def test_task_does_not_wait_for_its_last_agent_or_take_a_worse_one(agent: dict, task: dict) -> None:
    desk = Desk()
    desk.agent("a1")
    desk.agent(**{"name": "a2"} | agent)
    queue_run(desk, "r", {"a": 0, "b": 0}, "a2", **task)
    assert desk.places()["a"] == "a1"


def test_history_is_requested_once_and_not_for_a_lone_plain_task() -> None:
    desk = Desk()
    queue_run(desk, "known", {"a": 0, "b": 0})
    for number, run_id in enumerate(("lone", "known", "ended", "ended", "new", "new")):
        desk.task(f"t{number}", run_id=run_id)
    desk.take(RunEnded("ended"))
    desk.view.remember("ended", [])
    assert list(desk.view.wants_history) == ["new"]

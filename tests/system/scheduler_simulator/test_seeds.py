"""Simulation tests of the task scheduler under random events: invariants, fairness, priorities and determinism.

They use a few random seeds by default and many nightly. The seeds must reach the important situations that the
simulator counts.
"""

import logging
from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.plans.plan import When
from tests.support import nightly
from tests.support.core.plans import a_plan, a_task
from tests.support.scheduler_simulator import fairness, runs
from tests.support.scheduler_simulator.world import World

FEW = (1, 4, 10)
MANY = nightly.seeds(4, 60)
#: The minimum count of each situation in 60 seeds, less than half of the actual count. Seeds in which nothing happens
#: prove nothing.
REACHED_BY_SIXTY = {
    "run": 3_000,
    "settled": 60,
    "execution": 8_000,
    "result acknowledged": 8_000,
    "view compared": 3_500,
    "decision compared": 3_000,
    "look at what waits": 3_000,
    "obstacle that is one": 150_000,
    "register_agent": 1_500,
    "lose_agent": 180,
    "pause_losses": 7,
    "fenced": 130,
    "attempt kept": 400,
    "attempt not kept": 130,
    "attempt forgotten": 4,
    "assignment told again": 100,
    "execution found again": 60,
    "abandoned": 100,
    "execution beyond the promise": 12,
    "overlap that was allowed": 8,
    "session ended by silence": 250,
    "eviction": 10,
    "left": 30,
    "gone for good": 15,
    "came back as another": 10,
    "assignment refused: takes no work": 4,
    "constraint met": 1_500,
    "GPU given": 300,
    "out of memory": 500,
    "gang together": 350,
    "gang moved": 20,
    "agent kept free": 30,
    "placed on an agent kept free": 15,
    "concurrency full": 400,
    "queue full": 500,
    "submitted to a group: cancel-old": 120,
    "submitted to a group: refuse": 70,
    "expire_task": 140,
    "cancel_run": 200,
    "cancel_task": 180,
    "retry_run": 150,
    "set_run_priority": 180,
    "set_agent_drain": 180,
    "put_queue": 110,
    "remove_agent": 18,
    "fault: leader": 25,
    "fault: many": 30,
    "fault: stall": 30,
    "fault: pause": 20,
    "leader: cut off": 10,
    "leader: hand over": 10,
    "leader: crash": 5,
    "proposal of a deposed leader": 20,
    "run that no agent could take": 50,
    "clean-up begun": 20,
    "resolve_tasks": 200,
    "value handed on": 100,
    "leg": 1_000,
}


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Disable logging, because the simulated faults cause thousands of warnings."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_few_seeds_pass_and_reach_the_key_situations() -> None:
    report = runs.run(FEW, storm_s=60.0)
    print(report)
    assert not report.failures, str(report)
    for what in ("run", "settled", "execution", "view compared", "decision compared", "look at what waits"):
        assert report.reached[what] > 0, f"no {what} in {report.seeds} seeds"


def test_same_seed_produces_the_same_history() -> None:
    first, second = World(8), World(8)
    for world in (first, second):
        assert runs.failure_of(world, 40.0) is None
    assert (first.counts, first.loop.events, first.now_s) == (second.counts, second.loop.events, second.now_s)


def test_owners_with_equal_demand_get_equal_shares() -> None:
    gap, looks = fairness.widest_gap(1)
    assert looks > 50
    assert gap <= 1


def test_lowest_priority_task_waits_a_minute_per_priority_point() -> None:
    """After that, it still waits for the next free slot."""
    assert 175 < fairness.wait_of_the_least(1, priority=3) < 3 * 60 + 20


def test_endless_cleanup_task_is_stopped_at_the_cleanup_limit() -> None:
    """The limit applies to the whole run, however many cleanup tasks follow one another."""
    world = fairness.Crowd(2, agents=1, slots=2, work_s=1e9)
    tasks = (a_task("a"), a_task("b", needs=("a",), when=When.ALWAYS), a_task("c", needs=("b",), when=When.ALWAYS))
    run_id, states = world.new_id(), "SELECT state FROM task ORDER BY position"
    with world.doors():
        try:
            world.go(
                world.insist(c.SubmitRun(at=0, run_id=run_id, project="p", owner="o", plan=a_plan(*tasks), source=""))
            )
            world.loop.run_until(20.0)
            world.go(world.insist(c.CancelRun(at=0, run_id=run_id, owner="o", reason="enough")))
            world.loop.run_until(20.0 + limits.CLEANUP_S - 1)
            assert world.cluster.db.execute(states).fetchall() == [("cancelled",), ("running",), ("pending",)]
            world.loop.run_until(20.0 + limits.CLEANUP_S + 5)
            assert world.cluster.db.execute("SELECT state, sentence(reason) FROM run").fetchall() == [
                ("cancelled", "enough")
            ]
        finally:
            world.close()


def test_many_seeds_hold_the_invariants_and_reach_every_situation() -> None:
    report = runs.run(range(MANY), failures_max=5)
    print(report)
    assert not report.failures, str(report)
    idle = nightly.idle(report.reached, REACHED_BY_SIXTY, MANY / 60)
    assert not idle, f"in {MANY} seeds only {idle}"


@pytest.mark.nightly("tests/system/scheduler_simulator/test_seeds.py")
def test_invariants_hold_with_thousands_of_agents() -> None:
    agents = 2_000
    report = runs.run((2,), storm_s=40.0, agents=agents)
    print(report)
    assert not report.failures, str(report)
    assert report.reached["register_agent"] >= agents
    assert report.reached["execution"] >= 200
    assert report.reached["lose_agent"] > 0


def test_fair_shares_and_priority_aging_hold_across_seeds() -> None:
    for seed in range(nightly.seeds(1, 10)):
        gap, looks = fairness.widest_gap(seed)
        assert looks > 30
        assert gap <= 1, f"seed {seed}"
    for priority in (1, 5, 9):
        wait_s = fairness.wait_of_the_least(priority, priority)
        assert 60 * priority - 5 < wait_s < 60 * priority + 30

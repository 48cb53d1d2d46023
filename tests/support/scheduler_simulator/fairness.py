"""Fairness and priority aging scenarios: fault-free worlds with more waiting tasks than capacity."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from pistage.core import commands as c
from pistage.core.limits import GIB
from pistage.core.model import AgentInfo, Capacity
from tests.support.core.plans import a_plan, a_task
from tests.support.scheduler_simulator.faults import FAULTS, Mix
from tests.support.scheduler_simulator.world import World

OWNERS = ("ann", "bob", "cy")
BACKLOG = 200  # single-task runs per owner
_LIVE = """
SELECT run.owner, COUNT(*) FROM attempt JOIN run ON run.id = attempt.run_id
WHERE attempt.state IN ('queued', 'running') GROUP BY run.owner
"""
_BEGAN = """
SELECT MIN(attempt.assigned_at), run.created_at FROM attempt JOIN run ON run.id = attempt.run_id WHERE run.owner = ?
"""


def calm(work_s: float) -> Mix:
    """Return a mix without faults or user activity."""
    return Mix(
        commit_s=0.01,
        delay_s=0.005,
        slow_read=0.0,
        clocks=0.0,
        work_s=work_s,
        failure=0.0,
        deeds_per_s=1e-9,
        operator=0.0,
        faults_per_s=0.0,
        weights=dict.fromkeys(FAULTS, 0.0),
    )


class Crowd(World):
    """A world of identical agents, with a long backlog of identical tasks for each owner."""

    def __init__(self, seed: int, *, agents: int, slots: int, work_s: float) -> None:
        super().__init__(seed, agents=0, mix=calm(work_s))
        room = Capacity(cpus_milli=64_000, memory_bytes=64 * GIB, slots=slots)
        self.slots = agents * slots
        with self.doors():
            for number in range(agents):
                name = f"a{number}"
                self.join(
                    AgentInfo(id=name, name=name, incarnation="", version="1", runtimes=("docker",), capacity=room)
                )

    def submit(self, owner: str, count: int, *, priority: int = 0) -> None:
        """Submit `count` single-task runs."""
        runs = tuple(c.NewRun(run_id=self.new_id(), plan=0) for _ in range(count))
        plan = replace(a_plan(a_task()), priority=priority)
        self.go(self.insist(c.SubmitRuns(at=0, project="default", owner=owner, plans=(plan,), runs=runs, source="")))


def widest_gap(seed: int) -> tuple[int, int]:
    """Return the largest difference in slots between owners while all have waiting tasks, and the number of samples."""
    rng = Random(seed)
    world = Crowd(seed, agents=rng.choice((1, 3, 6)), slots=rng.choice((3, 4, 8)), work_s=5.0)
    widest = looks = 0
    with world.doors():
        try:
            for owner in OWNERS:
                world.submit(owner, BACKLOG)
            world.loop.run_until(20.0)
            for _ in range(100):
                world.loop.run_until(world.now_s + 0.1 + rng.random())
                live = dict(world.cluster.db.execute(_LIVE).fetchall())
                if sum(live.values()) == world.slots:
                    looks += 1
                    held = [live.get(owner, 0) for owner in OWNERS]
                    widest = max(widest, max(held) - min(held))
        finally:
            world.close()
    return widest, looks


def wait_of_the_least(seed: int, priority: int) -> float:
    """Return how many seconds a task of priority 0 waits behind an unlimited supply of higher-priority tasks."""
    world = Crowd(seed, agents=1, slots=2, work_s=4.0)
    with world.doors():
        try:
            world.submit("ann", 3 * BACKLOG, priority=priority)
            world.loop.run_until(20.0)
            world.submit("bob", 1)
            world.loop.run_until(
                60.0 * (priority + 3), lambda: world.cluster.db.execute(_BEGAN, ("bob",)).fetchone()[0]
            )
            at, created_at = world.cluster.db.execute(_BEGAN, ("bob",)).fetchone()
        finally:
            world.close()
    return float("inf") if at is None else (at - created_at) / 1000

"""Simulation tests that Raft detects damaged storage in bounded time under load, and that it is repaired.

The simulator injects no other faults.
"""

import pytest

from tests.support.raft_simulator.faults import Mix
from tests.support.raft_simulator.host import TICK
from tests.support.raft_simulator.world import World


def calm(seed: int) -> World:
    """Return a fault-free world with active clients, once it has a leader and has committed some entries."""
    world = World(seed, mix=Mix())
    while not (world.leaders() and len(world.checker.committed) > 20):
        world._run_one()
    return world


def three_or_more() -> list[int]:
    return [seed for seed in range(2_000, 2_040) if len(World(seed, mix=Mix()).hosts) >= 3][:6]


@pytest.mark.parametrize("large_seed", three_or_more())
@pytest.mark.parametrize("is_leader", [True, False])
def test_corrupt_state_is_detected_within_two_election_timeouts(large_seed: int, is_leader: bool) -> None:
    world = calm(large_seed)
    (leader,) = world.leaders()
    victim = next(host for host in world.hosts.values() if (host is leader) == is_leader)
    victim.machine.rot()
    world.checker.rotten.add(victim.name)
    since = world.now
    while not victim.is_condemned:
        world._run_one()
    assert world.now - since <= 2 * world.settings.election_ticks * TICK
    while any(victim.name in host.machine.config.members for host in world.members()) or world.nemesis.in_hand:
        world._run_one()
    world.run(world.events)  # run the usual final checks
    assert world.counts["damaged state given up"] == 1
    assert not any(host.is_condemned for host in world.members())


def test_master_with_a_damaged_log_is_replaced() -> None:
    world = calm(three_or_more()[0])
    victim = next(host for host in world.hosts.values() if host.disk.entries and host not in world.leaders())
    victim.disk.flipped_at = victim.disk.entries[0].index
    victim.crash()
    while not (victim.is_condemned and victim.name not in world.members()[0].machine.config.members):
        world._run_one()
    world.run(world.events)
    assert world.counts["damaged log refused"] == 1
    assert len(world.members()) >= 3

"""Simulation tests of Raft consensus: its invariants must hold under random faults, and the simulator is deterministic.

They use a few random seeds by default and many nightly. The seeds must reach important situations, such as elections
and snapshots.
"""

import os
import subprocess
import sys

from tests.support import nightly
from tests.support.paths import ROOT
from tests.support.raft_simulator import runs
from tests.support.raft_simulator.world import World

FEW, FEW_EVENTS = range(1_000, 1_012), 2_000
MANY, MANY_EVENTS = nightly.seeds(40, 400), 5_000
#: The minimum count of each situation in 1,000 seeds, about half of the actual count. Seeds in which nothing happens
#: prove nothing.
REACHED_PER_THOUSAND = {
    "commit": 70_000,
    "write": 30_000,
    "read": 16_000,
    "election won": 5_000,
    "membership change": 1_700,
    "snapshot": 850,
    "compaction": 5_500,
    "truncation": 700,
    "crash": 21_000,
    "crash in a write": 580,
    "crash after a write": 600,
    "crash before an apply": 280,
    "crash after an apply": 250,
    "message dropped": 45_000,
    "message duplicated": 43_000,
    "cut": 17_000,
    "pause": 8_000,
    "EIO": 3_800,
    "ENOSPC": 35_000,
    "slow_disk": 8_000,
    "replay": 5_000,
    "clock": 6_900,
    "jump": 7_300,
    "transfer": 7_400,
    "damaged log refused": 280,
    "damaged state given up": 130,
    "version raised": 750,
    "client": 7_100,
    "seed on SQLite": 100,
    "agent": 650,
    "register_agent": 800,
    "assign_tasks": 2_500,
    "record_events": 1_400,
    "lose_agent": 10,
    "result acknowledged": 3_900,
}


def test_few_seeds_pass_and_reach_the_key_situations() -> None:
    report = runs.run(FEW, FEW_EVENTS)
    print(report)
    assert not report.failures, str(report)
    for what in ("commit", "election won", "snapshot", "membership change", "truncation", "compaction", "read"):
        assert report.reached[what] > 0, f"no {what} in {report.seeds} seeds"
    for what in ("damaged log refused", "damaged state given up", "version raised", "result acknowledged"):
        assert report.reached[what] > 0, f"no {what} in {report.seeds} seeds"


def test_many_seeds_hold_the_invariants_and_reach_every_situation() -> None:
    report = runs.run(range(MANY), MANY_EVENTS, failures_max=5)
    print(report)
    assert not report.failures, str(report)
    idle = nightly.idle(report.reached, REACHED_PER_THOUSAND, MANY / 1_000)
    assert not idle, f"in {MANY} seeds only {idle}"


TRACE = """
from tests.support.raft_simulator.runs import world_of
for seed in (1, 7, 9, 30, 59):
    world = world_of(seed, is_traced=True)
    world.run(1_500)
    print(seed, world.events, world.trace)
"""


def test_a_seed_gives_the_same_trace_whatever_the_hash_seed() -> None:
    """Nothing in the core or the simulator may depend on the order of a set."""
    traces = [
        subprocess.run(
            [sys.executable, "-c", TRACE],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert traces[0] == traces[1]
    assert len(traces[0].splitlines()) == 5


def test_same_seed_produces_the_same_trace() -> None:
    first, second = World(5, is_traced=True), World(5, is_traced=True)
    first.run(1_000)
    second.run(1_000)
    assert (first.trace, first.counts) == (second.trace, second.counts)

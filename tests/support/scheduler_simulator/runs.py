"""Runs seeds of the scheduler simulator and reports their coverage."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.support.raft_simulator.violation import Violation
from tests.support.scheduler_simulator.effects_world import EffectsWorld
from tests.support.scheduler_simulator.waiting_world import WaitingWorld
from tests.support.scheduler_simulator.world import World


def storm_of(seed: int) -> float:
    """Return the duration of the fault phase in seconds.

    Some are long enough for agents to be reserved for waiting tasks.
    """
    return 700.0 if seed % 6 == 5 else 240.0


@dataclass(slots=True)
class Failure:
    """A failed seed, its violated invariant and the command that reproduces it."""

    seed: int
    invariant: str
    what: str
    storm_s: float
    agents: int | None
    has_waits: bool
    has_effects: bool

    def __str__(self) -> str:
        agents = "" if self.agents is None else f" --agents {self.agents}"
        again = f"python -m tests.support.scheduler_simulator --seeds {self.seed} --storm {self.storm_s:g}{agents}"
        options = " --waits" * self.has_waits + " --effects" * self.has_effects
        return f"seed {self.seed}: {self.invariant}: {self.what}\n  again: {again}{options}"


@dataclass(slots=True)
class Report:
    """The result of several seeds. It reports coverage, because a seed in which nothing happens proves nothing."""

    seeds: int = 0
    events: int = 0
    hours: float = 0.0  # of simulated time
    reached: Counter[str] = field(default_factory=Counter)
    failures: list[Failure] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [f"{self.seeds} seeds, {self.events} events, {self.hours:.1f} h, {len(self.failures)} failures"]
        lines += [f"  {count:>9} {what}" for what, count in sorted(self.reached.items(), key=lambda x: (-x[1], x[0]))]
        return "\n".join(lines + [str(failure) for failure in self.failures])


def run(
    seeds: Iterable[int],
    *,
    storm_s: float | None = None,
    agents: int | None = None,
    failures_max: int = 1,
    has_waits: bool = False,
    has_effects: bool = False,
) -> Report:
    """Run seeds until the maximum number of failures is reached."""
    report = Report()
    kind = EffectsWorld if has_effects else WaitingWorld if has_waits else World
    for seed in seeds:
        world = kind(seed, agents=agents)
        failure = failure_of(world, storm_s or storm_of(seed), agents)
        report.seeds += 1
        report.events += world.loop.events
        report.hours += world.now_s / 3600
        report.reached.update(world.counts)
        if failure is not None:
            report.failures.append(failure)
            if len(report.failures) >= failures_max:
                break
    return report


def failure_of(world: World, storm_s: float, agents: int | None = None) -> Failure | None:
    """Run one world and return its failure, if any. An exception from Pistage also counts."""
    try:
        world.run(storm_s)
    except Violation as violation:
        what = str(violation).partition(": ")[2]
        return Failure(world.seed, violation.invariant, what, storm_s, agents, world.has_waits, world.has_effects)
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        what = f"{type(error).__name__}: {error} ({where.filename.rpartition('/')[2]}:{where.lineno})"
        return Failure(world.seed, "exception", what, storm_s, agents, world.has_waits, world.has_effects)
    return None

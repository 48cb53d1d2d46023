"""Runs seeds of the CI simulator, and reports their coverage and the violated invariants."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from pistage.git import program
from tests.support.ci_simulator.deploying_world import DeployingWorld
from tests.support.ci_simulator.drafting_world import DraftingWorld
from tests.support.ci_simulator.generated.calling_world import calling_world
from tests.support.ci_simulator.generated.previewing_world import PreviewingWorld
from tests.support.ci_simulator.generated.releasing_world import ReleasingWorld
from tests.support.ci_simulator.generated.splitting_world import SplittingWorld
from tests.support.ci_simulator.generated.world import GeneratingWorld
from tests.support.ci_simulator.incidents.world import IncidentWorld
from tests.support.ci_simulator.reusing_world import ReusingWorld
from tests.support.ci_simulator.world import World
from tests.support.raft_simulator.violation import Violation

EVENTS = 250  # per seed
_WORLDS = {
    "": World,
    "deploys": DeployingWorld,
    "incidents": IncidentWorld,
    "drafts": DraftingWorld,
    "reuse": ReusingWorld,
    "pipelines": GeneratingWorld,
    "releases": ReleasingWorld,
    "previews": PreviewingWorld,
    "calls": calling_world,
    "splits": SplittingWorld,
}


@dataclass
class CommitsReport:
    events: int = 0
    reached: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        reached = ", ".join(f"{what} {count}" for what, count in sorted(self.reached.items()))
        return "\n".join([f"{self.events:,} events; {reached}", *self.failures])


def run(seeds: Iterable[int], *, events: int = EVENTS, invariant: str | None = None, mode: str = "") -> CommitsReport:
    """Run seeds until one fails or, with `invariant`, until that invariant is violated.

    `mode` selects the kind of history.
    """
    report = CommitsReport()
    for seed in seeds:
        # The simulated repository is a local directory, which Pistage normally refuses to fetch from.
        with TemporaryDirectory() as directory, mock.patch.dict(program._ENVIRONMENT, GIT_ALLOW_PROTOCOL="file"):
            world = _WORLDS[mode](seed, Path(directory))
            try:
                asyncio.run(world.play(events))
            except Violation as violation:
                last = " ".join(world.history[-12:])
                if invariant in {None, violation.invariant}:
                    report.failures.append(f"seed {seed}: {violation}; event {len(world.history)}, after: {last}")
        report.events += len(world.history)
        report.reached += world.reached
        if report.failures:
            break
    return report

"""Runs seeds of the access simulator, and reports their coverage and the violated invariants."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.access_simulator.cluster import Cluster, stop_timers
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.world import World
from tests.support.forges.servers import a_forge
from tests.support.raft_simulator.violation import Violation

EVENTS = 120  # per seed


@dataclass
class GuardsReport:
    reached: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    history: list[str] = field(default_factory=list)  # calls of the last seed

    def __str__(self) -> str:
        return "\n".join([", ".join(f"{what} {count}" for what, count in sorted(self.reached.items())), *self.failures])


def run(
    seeds: Iterable[int], *, events: int = EVENTS, invariant: str | None = None, kind: type[World] = World
) -> GuardsReport:
    """Run seeds until one fails or, with `invariant`, until that invariant is violated."""
    report = GuardsReport()
    for seed in seeds:
        with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
            stop_timers(patch)
            asyncio.run(_play(partial(kind, seed), Path(directory), events, invariant, report))
        if report.failures:
            break
    return report


async def _play(
    new_world: Callable[[Cluster, ExploredForge], World],
    directory: Path,
    events: int,
    invariant: str | None,
    report: GuardsReport,
) -> None:
    async with a_forge(ExploredForge, directory / "forge") as forge, aclosing(Cluster(directory)) as cluster:
        world = new_world(cluster, forge)
        report.history = world.stage.history
        try:
            await world.play(events)
        except Violation as violation:
            if invariant in {None, violation.invariant}:
                report.failures.append(f"seed {world.seed}: {violation}; event {world.stage.now}")
        report.reached += world.stage.oracle.reached

"""`scripts/bench tls`: what TLS costs, beside the same cluster without it, in short rounds by turns.

`container` is the cluster of `scripts/bench logs`: a container prints, three masters keep two copies, `pistage logs -f` reads.
`output` has the least beside TLS: a plain process and one master. `tasks` are no-op tasks, with agents that run nothing. The
time of the processors is that of the masters, and for output that of the agent, the engine and the reader, too.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from benches import fleet
from benches.groups import NODES, Pistage, free_ports, running
from benches.load import spread
from benches.logs_cluster import Text, a_cluster, gates
from benches.logs_floor import printing
from benches.logs_throughput import ours_at_once

_LINES = 1_000_000
_TASKS = 1_000
_AGENTS = 20
PARTS = ("container", "output", "tasks")
T = TypeVar("T")
_NAMES = {False: "plain", True: "TLS"}


@dataclass(frozen=True, slots=True)
class Options:
    """How often, and which parts."""

    rounds: int
    parts: tuple[str, ...]


def options_of(arguments: argparse.Namespace) -> Options:
    """What was asked for; `--parts` is shared with others."""
    return Options(arguments.n or 5, tuple(arguments.parts.split(",")) if arguments.parts else PARTS)


async def tls(directory: Path, options: Options) -> None:
    """All the parts, one after the other."""
    if "container" in options.parts:
        await _output(directory / "container", options.rounds, "docker", nodes=NODES)
    if "output" in options.parts:
        await _output(directory / "output", options.rounds, "host", nodes=1)
    if "tasks" in options.parts:
        await _tasks(directory, options.rounds)


async def _output(directory: Path, rounds: int, runtime: str, *, nodes: int) -> None:
    directory.mkdir()
    text = Text(directory / "text", _LINES)
    text.make()
    speed, cost = _Figures("MB/s"), _Figures("s of processors")
    async with (
        a_cluster(directory / "plain", runtime, text, nodes=nodes) as plain,
        a_cluster(directory / "tls", runtime, text, nodes=nodes, has_tls=True) as secure,
    ):
        for number in range(rounds):
            await asyncio.gather(plain.calm(), secure.calm())  # before both, so that other work is the same for them
            for has_tls, cluster in _in_turn({False: plain, True: secure}, number):
                with gates(text.directory, f"{has_tls}-{number}") as (gate,):
                    rate, cpu = await ours_at_once(cluster, [printing(cluster.inside, gate)], gate, text.length)
                speed.add(rate, has_tls=has_tls)
                cost.add(sum(sum(times) for name, times in cpu if name != "rest"), has_tls=has_tls)
                print(f"    {_NAMES[has_tls]:<6} {rate:6.1f} MB/s; CPU s: {cpu}", flush=True)
    print(f"  {text.length / 1e6:,.0f} MB to `pistage logs -f`, runtime {runtime}, masters: {nodes}")
    speed.show("speed (target ≥ 0.85)")
    cost.show("processors")


async def _tasks(directory: Path, rounds: int) -> None:
    speed, cost = _Figures("tasks/s"), _Figures("ms of processors a task")
    plain = Pistage(directory / "plain-tasks", free_ports(1), nodes=1)
    secure = Pistage(directory / "tls-tasks", free_ports(1), nodes=1, has_tls=True)
    async with running(plain, secure):
        for number in range(rounds):
            for has_tls, masters in _in_turn({False: plain, True: secure}, number):
                before = masters.cpu_s()
                rate = await fleet.one_round(masters, fleet.Options(_TASKS, _AGENTS, rounds, 0))
                used_ms = (masters.cpu_s() - before) * 1000 / _TASKS
                speed.add(rate, has_tls=has_tls)
                cost.add(used_ms, has_tls=has_tls)
                print(f"    {_NAMES[has_tls]:<6} {rate:6.0f} tasks/s; CPU ms a task: {used_ms:.2f}", flush=True)
    print(f"  {_TASKS:,} no-op tasks, {_AGENTS} agents")
    speed.show("speed (target ≥ 0.90)")
    cost.show("processors")


def _in_turn(clusters: dict[bool, T], number: int) -> list[tuple[bool, T]]:
    """Both, the other one first in each round."""
    return list(clusters.items())[:: 1 if number % 2 else -1]


class _Figures:
    """Figures with and without TLS, in pairs."""

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._values: dict[bool, list[float]] = defaultdict(list)

    def add(self, value: float, *, has_tls: bool) -> None:
        self._values[has_tls].append(value)

    def show(self, name: str) -> None:
        """Print medians and spread, and the ratio of each pair."""
        ratios = [secure / plain for plain, secure in zip(self._values[False], self._values[True], strict=True)]
        digits = 0 if statistics.median(self._values[False]) >= 100 else 2
        for has_tls, values in sorted(self._values.items()):
            print(f"    {_NAMES[has_tls]:<6} {spread(values, digits)} {self._unit}")
        print(f"    {name}: {spread(ratios, 2)} of plain", flush=True)

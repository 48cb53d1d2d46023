"""Writes and failover of three masters, beside etcd. As root, it installs Debian's etcd-server if that is missing.

Every group has three nodes, each a process; every request of a table goes to the leader, over kept connections.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benches import groups
from benches.groups import Etcd, Group, Pistage, free_ports, running
from benches.load import Load, Prober, drive, spread
from benches.rounds import add_parts, in_turn, show


@dataclass(frozen=True, slots=True)
class Options:
    """How long and how often."""

    rounds: int
    seconds: float
    trials: int


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    parser.add_argument("--seconds", type=float, default=4.0, help="writes: length of a round")
    parser.add_argument("--trials", type=int, default=30, help="kills: how often each leader is killed")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    groups.need_etcd()
    for part in arguments.parts:
        await PARTS[part](directory / part, Options(arguments.n, arguments.seconds, arguments.trials))


# --- writes ------------------------------------------------------------------------------------------------------


async def writes(directory: Path, options: Options) -> None:
    """Measure the smallest write of each, by one writer and by 64."""
    each = (Etcd(directory / "etcd", free_ports(6)), Pistage(directory / "pistage", free_ports(3)))
    async with running(*each):
        for writers in (1, 64):
            calls = {group.name: partial(_write, group, writers, options.seconds) for group in each}
            loads = await in_turn(calls, options.rounds)
            show(
                f"writers: {writers}", "/s", {name: [one.per_s for one in own] for name, own in loads.items()}, digits=0
            )
            for percent in (50, 99):
                show(f"p{percent}", "ms", {name: [one.ms(percent) for one in own] for name, own in loads.items()})


async def _write(group: Group, writers: int, seconds: float) -> Load:
    url = group.urls[await group.leader()]
    offset = random.randrange(1 << 30) * 1000  # texts that no earlier round had
    load = await drive(url, lambda n: group.put(offset + n), writers=writers, seconds=seconds)
    if load.refused:
        print(f"  {group.name} refused {load.refused} writes")
    return load


# --- a leader that dies ------------------------------------------------------------------------------------------


async def kills(directory: Path, options: Options) -> None:
    """kill -9 of the leader while a writer tries every 20 ms at the others: how long nothing is acknowledged."""
    print(f"leader kill -9, longest gap between acknowledged writes, {options.trials} times each", flush=True)
    each = [
        Pistage(directory / "pistage", free_ports(3)),
        Pistage(directory / "pistage-1s", free_ports(3), election_timeout="1s"),
        Etcd(directory / "etcd", free_ports(6)),
    ]
    gaps: dict[Group, list[float]] = defaultdict(list)
    async with running(*each):
        for _ in range(options.trials):
            for group in each:
                gaps[group].append(await _kill_leader(group))
    for group in each:
        print(f"  {group.name:<44} {spread([1000 * gap for gap in gaps[group]]):>24} ms")
    ours, equal, etcds = (statistics.median(gaps[group]) for group in each)
    print(f"  at our defaults {ours * 1000:,.0f} ms (target ≤ 1,000)")
    print(f"  at etcd's timeouts {equal / etcds:.2f} of etcd's (target ≤ 1)", flush=True)


async def _kill_leader(group: Group) -> float:
    leader = await group.leader()
    others = [url for node, url in enumerate(group.urls) if node != leader]
    offset = random.randrange(1 << 30) * 1000
    prober = Prober(others, lambda n: group.put(offset + n))
    async with _in_background(prober):
        await asyncio.sleep(1 + random.random() / 2)  # the heartbeats are at another place each time
        killed_at = time.monotonic()
        group.kill(leader)
        await _until_acknowledged(prober, killed_at)
    group.start(leader)
    await group.leader()
    return prober.longest_gap_s(killed_at)


async def _until_acknowledged(prober: Prober, since: float) -> None:
    """Until writes go on for a second."""
    while time.monotonic() < since + 30:
        await asyncio.sleep(0.1)
        now = time.monotonic()
        after = [at for at in prober.acknowledged if at > now - 1]
        if now > since + 1.5 and len(after) >= 25:
            return
    raise TimeoutError("nothing was acknowledged for 30 s")


@asynccontextmanager
async def _in_background(prober: Prober) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(prober.run())
        try:
            yield
        finally:
            task.cancel()


PARTS = {"writes": writes, "kills": kills}

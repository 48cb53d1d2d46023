"""`scripts/bench console`: what open pages cost the leader, and how fast it answers what they ask."""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import aiohttp

from benches import console_first, console_graph, console_lists, console_log, console_statistics
from benches.groups import TOKEN
from benches.load import ask, request
from benches.logs_cluster import Cluster, CpuMeter, Text, a_cluster, gates
from benches.logs_floor import printing
from benches.logs_followers import following
from benches.logs_latency import percentile
from benches.rounds import parts_of
from pistage.background import running

_LINES_PER_S, _WATCHED_S = 1_000, 15
_CHANGES_PER_S = 50
_ASKED, _PRINT_S = 50, 600.0

Busy = Callable[[Cluster, str], Coroutine[Any, Any, None]]


@dataclass(frozen=True, slots=True)
class Options:
    """How many pages are open, how many lines a large output has, and which parts."""

    pages: int
    lines: int
    parts: tuple[str, ...]


def add_options(parser: argparse.ArgumentParser) -> None:
    """The options of `console`; `--parts` is shared with `raft`."""
    parser.add_argument("--pages", type=int, default=500, help="console: how many are open")


def options_of(arguments: argparse.Namespace) -> Options:
    """What was asked for; SystemExit for a part that there is not."""
    return Options(arguments.pages, arguments.lines, parts_of("console", arguments.parts, PARTS))


async def console(directory: Path, options: Options) -> None:
    """All the parts, one after the other."""
    for part in options.parts:
        await PARTS[part](directory / part, options)


# --- pages ------------------------------------------------------------------------------------------------------------


async def pages(directory: Path, options: Options) -> None:
    """Pages that hear of every change, while a run prints, and while a run changes all the time."""
    text = Text(directory.parent / "text", 1_000)
    text.make()
    print(f"{options.pages} open pages, in a process of nice 10, beside none; {_WATCHED_S} s each", flush=True)
    async with a_cluster(directory, "host", text) as cluster:
        await _watched(cluster, f"one run prints {_LINES_PER_S:,} lines a second", _printing, options.pages)
        await _watched(cluster, f"one run changes {_CHANGES_PER_S} times a second", _changing, options.pages)
        await _watched(cluster, "they all follow that output, too", _printing, options.pages, follows=True)
    async with a_cluster(directory / "tls", "host", text, has_tls=True) as cluster:
        await _watched(cluster, "one run prints so, and all speak TLS", _printing, options.pages)


async def _watched(cluster: Cluster, what: str, busy: Busy, count: int, *, follows: bool = False) -> None:
    used, resident = [], []
    for opened in (0, count):
        await cluster.find_leader()
        leader = cluster.masters.pid(cluster.leader)
        async with _busy(cluster, busy) as run_id:
            cluster.forget_peaks()
            before = cluster.resident_kib()[leader]
            async with following(cluster, run_id, opened, path="" if follows else "/api/v1/events", urls=[cluster.url]):
                await asyncio.sleep(2)
                meter = CpuMeter({"leader": leader})
                await asyncio.sleep(_WATCHED_S)
                used.append(sum(meter.used().seconds["leader"]) / _WATCHED_S * 100)
                resident.append((cluster.resident_kib(peak=True)[leader] - before) / 1024)
    print(f"  {what}: the leader takes {used[0]:.1f} % of a core without pages, {used[1]:.1f} % with them", flush=True)
    print(f"    they cost {used[1] - used[0]:.1f} % (target < 5) and {resident[1]:.0f} MiB (target < 100)", flush=True)


@asynccontextmanager
async def _busy(cluster: Cluster, busy: Busy) -> AsyncIterator[str]:
    """A run that waits for its end, and what is done to it meanwhile."""
    program = (
        "import sys, time; began = time.monotonic(); n = 0\n"
        "while True:\n"
        f"    n += 1; time.sleep(max(0, began + n / {_LINES_PER_S} - time.monotonic())); print(f'{{n:099d}}', flush=True)\n"
    )
    path = cluster.text.directory / "steady.py"
    path.write_text(program)
    with gates(cluster.text.directory, "end") as (end,):
        script = f"{sys.executable} {path} & : <{end.path}; kill $!" if busy is _printing else f": <{end.path}"
        run_id = await cluster.submit(script)
        while (await cluster.run(run_id))["state"] != "running":
            await asyncio.sleep(0.1)
        async with running(busy(cluster, run_id)):
            yield run_id
        end.open()
        await cluster.ended(run_id)


async def _printing(cluster: Cluster, run_id: str) -> None:
    """The step does it."""


async def _changing(cluster: Cluster, run_id: str) -> None:
    number = 0
    while True:
        number += 1
        body = json.dumps({"priority": number % 100}).encode()
        await ask(cluster.url, request("POST", f"/api/v1/runs/{run_id}/priority", body, token=TOKEN))
        await asyncio.sleep(1 / _CHANGES_PER_S)


# --- lines ------------------------------------------------------------------------------------------------------------


async def lines(directory: Path, options: Options) -> None:
    """What a viewer asks of a long output that still grows: its length, a page, a time, where a text is."""
    text = Text(directory.parent / "long", options.lines)
    text.make()
    print(f"a viewer of {options.lines:,} lines, {_ASKED} times each", flush=True)
    async with a_cluster(directory, "host", text) as cluster:
        with gates(text.directory, "print", "end") as (gate, end):
            gate.open()
            run_id = await cluster.submit(printing(cluster.inside, gate, then=end))
            await cluster.has_printed(run_id, text.length, _PRINT_S)
            await asyncio.sleep(1)  # until the last of it is safe
            await _ask_as_a_viewer(cluster, f"/api/v1/runs/{run_id}/logs", options.lines)
            end.open()
            await cluster.ended(run_id)


async def _ask_as_a_viewer(cluster: Cluster, path: str, count: int) -> None:
    headers = {"Authorization": f"Bearer {TOKEN}", "Accept": "application/x-ndjson"}
    async with aiohttp.ClientSession(cluster.url, headers=headers) as http:

        async def asked(**query: str | int) -> list[dict[str, Any]]:
            async with http.get(path, params={"by": "line", **query}) as response:
                assert response.status == 200 and response.headers["Pistage-Lines"] == str(count)
                return [json.loads(one) for one in (await response.read()).splitlines()]

        async def counted() -> None:
            async with http.head(path, params={"by": "line"}) as response:
                assert response.headers["Pistage-Lines"] == str(count)

        [first], [last] = await asked(limit=1), await asked(offset=-1)
        times = [round(datetime.fromisoformat(one["at"]).timestamp() * 1000) for one in (first, last)]
        questions: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
            "how many there are": counted,
            "200 lines from a random one on": lambda: asked(offset=random.randrange(count), limit=200),
            "the first line of a random time": lambda: asked(since=random.randint(*times), limit=1),
        }
        for name, ask_once in questions.items():
            meter, taken = CpuMeter({"leader": cluster.masters.pid(cluster.leader)}), []
            for _ in range(_ASKED):
                begun = time.perf_counter()
                await ask_once()
                taken.append((time.perf_counter() - begun) * 1000)
            cpu = sum(meter.used().seconds["leader"]) * 1000 / _ASKED
            p50, p95 = percentile(taken, 50), percentile(taken, 95)
            print(f"  {name:<34} p50 {p50:6.1f} ms, p95 {p95:6.1f} (target < 100); {cpu:.1f} ms of CPU", flush=True)
        for word in ("request=0bad", "WARN store"):
            begun = time.perf_counter()
            told = await asked(grep=word, hits=1)
            taken_s = time.perf_counter() - begun
            print(f"  {told[-1]['count']:,} hits of {word!r} in {taken_s:.1f} s, told of {len(told)} times", flush=True)


# --- log --------------------------------------------------------------------------------------------------------------


async def log(directory: Path, options: Options) -> None:
    """A browser that shows any line of a large output."""
    await console_log.log(directory, options.lines)


async def first(directory: Path, options: Options) -> None:
    """A browser that opens the list of runs for the first time."""
    await console_first.first(directory)


async def graph(directory: Path, options: Options) -> None:
    """A browser that draws thousands of tasks."""
    await console_graph.graph(directory)


async def lists(directory: Path, options: Options) -> None:
    """Lists of runs."""
    await console_lists.lists(directory)


async def statistics(directory: Path, options: Options) -> None:
    """The statistics of pipelines."""
    await console_statistics.statistics(directory)


PARTS = {part.__name__: part for part in (first, pages, lists, statistics, lines, log, graph)}

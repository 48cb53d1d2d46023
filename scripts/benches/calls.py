"""CPU of a master for items that go through a called chain of three tasks, beside as many plain matrix jobs."""

from __future__ import annotations

import argparse
import asyncio
import json
from pathlib import Path

from benches.fleet import simulated
from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import ask, request
from benches.rounds import show

_COMPACTED_S = 12.0  # logs are compacted ten seconds after an attempt, which belongs to the cost of its own run
_STAGES = ("fetch", "clean", "load")
_WORK = {"run": 'work "$FILE"'}
_LIST = "{{ .needs.list.outputs.files }}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--items", type=int, default=1_000, help="items of the call (default: 1000)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    count, each = arguments.items, {"needs": ["list"], "matrix": {"file": _LIST}}
    call = {"each": each | {"call": "Chain", "with": {"file": "{{ .matrix.file }}"}}}
    plain = dict.fromkeys(_STAGES, each | _WORK | {"env": {"FILE": "{{ .matrix.file }}"}})
    cases = {
        f"{3 * count} matrix jobs": (plain, count),
        f"{count} items": (call, count),
        f"{count // 10} items": (call, count // 10),
    }
    chain = {name: _WORK | {"needs": _STAGES[max(at - 1, 0) : at]} for at, name in enumerate(_STAGES)}
    action = {"name": "Chain", "image": "busybox", "env": {"FILE": "{{ .file }}"}, "tasks": chain}
    master, used = Pistage(directory / "master", free_ports(1), nodes=1), {name: list[float]() for name in cases}
    async with running(master), simulated(master.urls[0], 2) as agents:
        await ask(master.urls[0], request("PUT", "/api/v1/actions/Chain", json.dumps(action).encode(), token=TOKEN), 60)
        await _cpu_s(master, agents, call, count // 10)  # warm-up
        for _ in range(arguments.n):
            for name, case in cases.items():
                used[name].append(await _cpu_s(master, agents, *case))
    jobs, many, few = used.items()
    show("CPU of the master (target ≤ 1.5)", "s", dict([jobs, many]), digits=2)
    show("CPU of the master, with ten times the items (target ≤ 10)", "s", dict([few, many]), digits=2)


async def _cpu_s(master: Pistage, agents: asyncio.subprocess.Process, tasks: dict, count: int) -> float:
    # Simulated agents produce no outputs, so the list is the output's default.
    files = {"type": "list", "default": [f"{number}.csv" for number in range(count)]}
    tasks = {"list": {"run": "ls", "outputs": {"files": files}}, **tasks}
    text, before = json.dumps({"name": "Bench", "image": "busybox", "tasks": tasks}), master.cpu_s()
    await ask(master.urls[0], request("POST", "/api/v1/runs", text.encode(), token=TOKEN), 60)
    left = 1 + len(_STAGES) * count
    async with asyncio.timeout(600):
        while left and agents.stdout:
            left -= int(await agents.stdout.readline())
    await asyncio.sleep(_COMPACTED_S)
    used = master.cpu_s() - before
    run = json.loads(await ask(master.urls[0], request("GET", "/api/v1/runs", token=TOKEN), 60))["items"][0]
    if run["state"] != "succeeded":
        raise SystemExit(f"the run has not succeeded: {run}")
    return used

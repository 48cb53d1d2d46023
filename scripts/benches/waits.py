"""CPU of an idle leader while tasks wait for runs or a time, beside an empty master during the same seconds."""

from __future__ import annotations

import argparse
import asyncio
import json
from pathlib import Path

from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import ask, request
from benches.rounds import show

_UPSTREAM = b"{name: Orders, schedule: {cron: '0 3 * * *', enabled: false}, image: busybox, run: load}"
_WAITS = {"waits_for_runs": "{runs: Orders, timeout: 4h}", "waits_for_time": "4h"}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tasks", type=int, default=1_000, help="waiting tasks, each in its own run (default: 1000)")
    parser.add_argument(
        "--idle-seconds", type=int, default=60, help="length of the warm-up and of a round (default: 60)"
    )


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    masters = {name: Pistage(directory / name, free_ports(1), nodes=1) for name in ("empty", "waiting")}
    used: dict[str, list[float]] = {name: [] for name in masters}
    async with running(*masters.values()):
        for master in masters.values():
            await ask(master.urls[0], request("POST", "/api/v1/runs", _UPSTREAM, token=TOKEN), 60)
        busy, last_runs = masters["waiting"], {}
        for code, wait in _WAITS.items():
            batch = busy.submit_many(arguments.tasks // 2, f"name: Report\ntasks: {{inputs: {{wait: {wait}}}}}")
            last_runs[code] = json.loads(await ask(busy.urls[0], batch, 60))["items"][-1]["id"]
        await asyncio.sleep(arguments.idle_seconds)
        for _ in range(arguments.n):
            before = {name: master.cpu_s() for name, master in masters.items()}
            await asyncio.sleep(arguments.idle_seconds)
            for name, master in masters.items():
                used[name].append(master.cpu_s() - before[name])
        for code, run_id in last_runs.items():
            [task] = json.loads(await ask(busy.urls[0], request("GET", f"/api/v1/runs/{run_id}", token=TOKEN), 60))[
                "tasks"
            ]
            if (task["cause"] or {}).get("code") != code:
                raise SystemExit(f"a task does not wait: {task}")
    title = f"CPU of an idle leader a minute, with {arguments.tasks} waiting tasks (target ≤ 1.2)"
    show(title, "ms", used, scale=60_000 / arguments.idle_seconds, digits=0)

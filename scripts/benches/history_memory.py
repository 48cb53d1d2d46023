"""The part `memory` of `scripts/bench history`: whether the masters of an aged cluster grow with further runs.

Each row of the output follows many small runs and requests for old runs, which fill the masters' caches.
The small runs are of five kinds: plain, with a secret, with a cache, with an artifact that a second task gets, and the same
from a matrix. No two have the same plan, and a tenth print something. Some are followed to their end and read. All stay in
the state.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections.abc import Iterator
from typing import Any

import aiohttp

from benches.groups import NODES, TOKEN, running
from benches.history_aging import open_state
from benches.history_fixtures import Fixtures
from benches.history_options import HistoryOptions
from benches.working_agent import WorkingAgent
from pistage import wire
from pistage.agent.session.authentication import MasterAccess

_BATCH = 25  # runs
_AT_ONCE = 8  # batches
_FOLLOWED = 4  # one run of so many batches
_LINES = [0] * 27 + [1, 20, 500]
_KINDS = {"plain": 87, "secret": 10, "cache": 1, "files": 1, "matrix": 1}  # of a hundred runs
_ROWS = 10
_READS = 100  # old runs that are read for each row


async def memory(fixtures: Fixtures, options: HistoryOptions) -> None:
    masters, runs = await fixtures.aged(options.history), options.small_runs
    masters.election_timeout = "10s"  # one master must lead from the first run to the last, even on a busy machine
    with contextlib.closing(open_state(masters.state(0))) as db:
        old = [row[0] for row in db.execute("SELECT id FROM run ORDER BY RANDOM() LIMIT ?", (_ROWS * _READS,))]
    access = MasterAccess(token=TOKEN)
    async with running(masters), access.http() as http, asyncio.TaskGroup() as group:
        leader = await masters.leader()
        nodes = sorted(range(NODES), key=lambda node: node != leader)
        urls = [masters.urls[node] for node in nodes]
        await _ask(http, "PUT", f"{urls[0]}/api/v1/secrets/key", json={"value": "a value of the bench"})
        agent = WorkingAgent(wire.new_id(), urls, access, slots=_BATCH * _AT_ONCE)
        session = group.create_task(agent.run(urls[0]))
        print(f"  {'runs':>8} {'seconds':>8}  MiB of the leader and the two others")
        print(f"  {0:8,} {0:8}", *(f"{masters.memory_mib(node)[0]:7.1f}" for node in nodes))
        began, rows = time.monotonic(), []
        for row in range(_ROWS):
            done = runs * (row + 1) // _ROWS
            numbers = iter(range(runs * row // _ROWS // _BATCH, done // _BATCH))
            await asyncio.gather(*(_run_each(http, urls, agent, numbers) for _ in range(_AT_ONCE)))
            for run_id in old[row::_ROWS]:
                await _ask(http, "GET", f"{urls[0]}/api/v1/runs/{run_id}")
            rows.append([masters.memory_mib(node)[0] for node in nodes])
            print(f"  {done:8,} {time.monotonic() - began:8.0f}", *(f"{mib:7.1f}" for mib in rows[-1]), flush=True)
        session.cancel()
        others = await _ask(http, "GET", f"{urls[0]}/api/v1/runs?state=queued,running,failed,cancelled,lost,skipped")
        assert not (await others.json())["items"], "all runs succeed"
    grown = ((last - middle) * 2000 / runs for middle, last in zip(rows[_ROWS // 2 - 1], rows[-1], strict=True))
    print(f"  the leader's highest row: {max(row[0] for row in rows):.0f} MiB (target: flat, below 200)")
    print("  MiB for 1,000 runs in the second half:", ", ".join(f"{mib:.2f}" for mib in grown))


async def _run_each(http: aiohttp.ClientSession, urls: list[str], agent: WorkingAgent, numbers: Iterator[int]) -> None:
    """Submit batches of runs, each when the one before has ended, to any master."""
    for number in numbers:
        dice = random.Random(number)
        runs = dice.choice(urls) + "/api/v1/runs"
        each = [{"with": {"word": f"{number}-{n}", "lines": dice.choice(_LINES)}} for n in range(_BATCH)]
        body = {"definition": json.dumps(_definition(number, dice)), "runs": each}
        made = await _ask(http, "POST", f"{runs}/batch", json=body, headers={"Idempotency-Key": wire.new_id()})
        run_ids = [run["id"] for run in (await made.json())["items"]]
        if dice.randrange(_FOLLOWED) == 0:
            await _ask(http, "GET", f"{runs}/{run_ids[0]}/events", headers={"Accept": "text/event-stream"})
            await _ask(http, "GET", f"{runs}/{run_ids[0]}")
            await _ask(http, "GET", f"{runs}/{run_ids[0]}/logs")
        for run_id in run_ids:
            await agent.until_released(run_id)


def _definition(number: int, dice: random.Random) -> dict[str, Any]:
    env = {"WORD": "{{ .word }}", "LINES": "{{ .lines }}", "BYTES": str(dice.choice([1, 5000, 60_000]))}
    step: dict[str, Any] = {"run": f"echo run {number}; " + "true; " * 40, "env": env}
    kind = dice.choices(list(_KINDS), list(_KINDS.values()))[0]
    uses: dict[str, Any] = {"make": {"steps": [step]}}
    if kind == "secret":
        step["secrets"] = {"KEY": "key"}
    elif kind == "cache":
        step["cache"] = {"paths": ["c"], "key": f"k{number % 3}"}
    elif kind != "plain":
        uses["make"] |= {"outputs": ["sum"], "artifacts": {"d": "d/"}}
        uses["use"] = {"needs": ["make"], "files": {"in/": "make.d"}, "steps": [step]}
        if kind == "matrix":
            uses["make"]["matrix"] = {"k": ["x", "y", "z"]}
        else:
            uses["use"]["env"] = {"SUM": "{{ .needs.make.outputs.sum }}"}
    inputs = {"word": {"type": "string"}, "lines": {"type": "integer"}}
    return {"name": kind, "description": f"of {number}", "inputs": inputs, "image": "busybox", "retry": 0, "uses": uses}


async def _ask(http: aiohttp.ClientSession, method: str, url: str, **options: Any) -> aiohttp.ClientResponse:
    """The answer, read to its end. As a client does, it asks again after 503, or if an idle connection was closed."""
    while True:
        with contextlib.suppress(aiohttp.ServerDisconnectedError, aiohttp.ClientOSError):
            answer = await http.request(method, url, **options)
            body = await answer.read()
            if answer.status != 503:
                assert answer.status < 300, body
                return answer
        await asyncio.sleep(0.1)

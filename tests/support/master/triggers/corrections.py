"""Simulates people who correct past dates: second backfills, retries after a correction, and retries of old runs.

The master is real, and is used only through its HTTP API. `Orders` exports each date to a warehouse, and `Revenue`
waits for it, reads the warehouse and publishes. The oracle knows only what these steps did and what people asked for.

    unasked   a run publishes no input whose replacement was requested before the run was
    input     in the end, each date's published result comes from the newest export
    code      in the end, each date has the result of the newest code that ran for it

The end is reached when people have done what failures and warnings tell them.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from collections import Counter
from dataclasses import dataclass
from datetime import date, timedelta
from itertools import count
from random import Random
from typing import Any
from urllib.parse import quote

from pistage import wire
from tests.support.master.fakes import Api, FakeAgent

#: The clocks of Berlin change on the last of these dates.
DATES = ("2025-03-28", "2025-03-29", "2025-03-30")
_ZONES = ("UTC", "Europe/Berlin", "Asia/Tokyo", "America/New_York")
_ROUNDS_MAX = 12
_SETTLE_S = 0.2
_PUBLISH = "{needs: read, env: {INPUT: '{{ .needs.read.outputs.input }}'}, run: 'publish CODE {{ .schedule.date }}'}"
_READ = "{needs: inputs, outputs: [input], run: 'read CODE {{ DATE }}'}"


@dataclass(frozen=True)
class _Result:
    """What a step stored for a date. `export_tick` is when the export that it comes from ran."""

    code: int
    export_tick: int


class Corrections:
    """One seed. `violations` has pairs of a story and a broken promise. Odd seeds wait for the previous day."""

    def __init__(self, api: Api, agent: FakeAgent, seed: int) -> None:
        self.violations: set[tuple[str, str]] = set()
        self.reached = Counter[str]()
        self._api = api
        self._agent = agent
        self._rng = Random(seed)
        self._lag = timedelta(days=seed % 2)
        self._shape = self._rng.choice(("plain", "call", "matrix"))
        self._zones = {name: self._rng.choice(_ZONES) for name in ("Orders", "Revenue")}
        self._ticks = count(1)
        self._story = ""
        self._failure_rate = 0.0
        self._codes = Counter[str]()
        self._results: dict[tuple[str, str], _Result] = {}
        self._newest_codes = Counter[tuple[str, str]]()
        self._export_requests: set[tuple[str, int]] = set()  # a date, and when somebody asked to export it
        self._requested_at: dict[str, int] = {}  # by run id; the key "" stands for the runs of backfills of Revenue
        self._assigned: list[wire.Assign] = []

    async def live(self, stories: int) -> None:
        """Publish all dates, and then play each kind of story in turn."""
        await self._change_code("Revenue")
        kinds = [self._second_backfill, self._retry_after_correction, self._retry_of_old_run]
        self._rng.shuffle(kinds)
        for story in (self._second_backfill, *(kinds[number % len(kinds)] for number in range(stories))):
            self._story = story.__name__.strip("_")
            await story()
            await self._follow_messages()
            self._check_results()

    async def _second_backfill(self) -> None:
        self._failure_rate = self._rng.choice((0, 0.2))
        await self._change_code("Orders")
        tick = next(self._ticks)
        dates = [self._input_of(one) for one in DATES]
        await self._backfill("Orders", dates, parallel=self._rng.choice((1, 1, 2)))
        self._export_requests |= {(one, tick) for one in dates}
        await self._work(self._rng.randrange(2))
        self._requested_at[""] = next(self._ticks)
        await self._backfill("Revenue", list(DATES), parallel=self._rng.choice((1, 3, 3)))
        await self._work(self._rng.randrange(4))
        if self._results.keys() >= {("Revenue", one) for one in DATES} and self._rng.random() < 0.3:
            await self._api.call("DELETE", "/api/v1/schedules/Orders/backfill")
            self._export_requests -= {(one, tick) for one in dates}
            await self._work()
            await self._backfill("Orders", dates, resume=True)
            self.reached["a backfill is resumed"] += 1

    async def _retry_after_correction(self) -> None:
        day = self._rng.choice(DATES)
        run_id = await self._run_at("Revenue", day)
        for _ in range(self._rng.randint(1, 2)):
            await self._work(failing="publish")
            if self._rng.random() < 0.5:
                await self._run_at("Orders", self._input_of(day))
            else:
                dates = [self._input_of(one) for one in DATES if one <= day]
                tick = next(self._ticks)
                await self._backfill("Orders", dates)
                self._export_requests |= {(one, tick) for one in dates}
            await self._work(self._rng.choice((0, 1, 9)))
            run_id = await self._retry(run_id, self._rng.choice(({"failed": True}, {"from": "publish"})))

    async def _retry_of_old_run(self) -> None:
        name = self._rng.choice(("Orders", "Revenue"))
        day = self._rng.choice(DATES)
        day = self._input_of(day) if name == "Orders" else day
        old = (await self._latest_runs(name))[day]
        await self._change_code(name)
        await self._run_at(name, day)
        await self._work()
        self._failure_rate = self._rng.choice((0, 0.6))
        body = self._rng.choice(({}, {"from": "export" if name == "Orders" else "publish"}))
        status, _ = await self._api.call("POST", f"/api/v1/runs/{old}/retry", json=body)
        self.reached["a retry is refused"] += status == 409

    async def _follow_messages(self) -> None:
        for _ in range(_ROUNDS_MAX):
            await self._work()
            self._failure_rate = 0
            advised = [await self._follow(name) for name in ("Orders", "Revenue")]
            if not any(advised):
                return
        self.violations.add((self._story, "the messages never end"))

    async def _follow(self, name: str) -> bool:
        """Do what the latest runs of a pipeline advise. Return whether any is unfinished or had advice."""
        is_open = False
        for day, run_id in (await self._latest_runs(name)).items():
            run = await self._api.run(run_id)
            hints = " ".join(one["hint"] or "" for one in run["warnings"])
            is_open |= run["state"] != "succeeded" or bool(hints)
            self.reached.update(one["code"] for one in run["warnings"])
            if not run["finished_at"]:
                continue
            if run["state"] != "succeeded":
                await self._retry(run_id, {"failed": True})
            elif "pistage schedule run" in hints or "start a new run" in hints:
                await self._run_at(name, day)
            elif command := re.search(r"`pistage retry (.*?)`", hints):
                title, _, start = shlex.split(command[1])
                await self._retry(title, {"from": start})
        return is_open

    def _check_results(self) -> None:
        for day in DATES:
            if self._results["Revenue", day].export_tick != self._results["Orders", self._input_of(day)].export_tick:
                self.violations.add((self._story, "input"))
        if any(result.code < self._newest_codes[key] for key, result in self._results.items()):
            self.violations.add((self._story, "code"))

    async def _work(self, steps: int = 1_000, *, failing: str = "") -> None:
        """Finish up to `steps` tasks in a random order."""
        for _ in range(steps):
            await asyncio.sleep(_SETTLE_S)  # the virtual clock advances only when the master is idle
            for assign in await self._agent.receive_sent(wire.Assign):
                await self._agent.accept(assign)
                self._assigned.append(assign)
            if not self._assigned:
                return
            self._assigned.sort(key=lambda one: one.task.first_step().script or "")
            await self._execute(self._assigned.pop(self._rng.randrange(len(self._assigned))), failing)

    async def _execute(self, assign: wire.Assign, failing: str) -> None:
        step = assign.task.first_step()
        verb, code, day = (step.script or "").split()
        if verb == failing or self._rng.random() < self._failure_rate:
            await self._agent.finish(assign, exit_code=1)
            return
        outputs = {}
        if verb == "export":
            self._store("Orders", day, _Result(int(code), next(self._ticks)))
        elif verb == "read":
            outputs["input"] = str(self._results["Orders", day].export_tick)
        else:
            self._store("Revenue", day, _Result(int(code), int(step.env["INPUT"])))
            self._check_asked(assign.run_id, day)
        await self._agent.finish(assign, outputs=json.dumps(outputs))

    def _store(self, name: str, day: str, result: _Result) -> None:
        self._results[name, day] = result
        self._newest_codes[name, day] = max(self._newest_codes[name, day], result.code)

    def _check_asked(self, run_id: str, day: str) -> None:
        requested_at = self._requested_at.get(run_id, self._requested_at[""])
        exported_at = self._results["Revenue", day].export_tick
        if any(one == self._input_of(day) and exported_at < tick < requested_at for one, tick in self._export_requests):
            self.violations.add((self._story, "unasked"))

    def _input_of(self, day: str) -> str:
        return str(date.fromisoformat(day) - self._lag)

    async def _change_code(self, name: str) -> None:
        """Change the action that Orders calls, or the file of Revenue."""
        self._codes[name] += 1
        wait = "wait: {runs: [Orders], timeout: 9h" + (", date: '{{ DATE }}'}" if self._lag else "}")
        if name == "Orders":
            await self._put_action("Export", f"main: {{run: 'export {self._codes[name]} {{{{ .schedule.date }}}}'}}")
            tasks = "export: {call: Export}"
        else:
            await self._put_action("Inputs", f"main: {{{wait}}}")
            inputs = {"plain": wait, "call": "call: Inputs", "matrix": f"{wait}, matrix: {{part: [a, b]}}"}[self._shape]
            tasks = f"inputs: {{{inputs}}}, read: {_READ}, publish: {_PUBLISH}".replace("CODE", str(self._codes[name]))
        schedule = f"schedule: {{cron: '30 2 * * *', timezone: {self._zones[name]}, enabled: false}}\n"
        await self._call("POST", "runs", data=schedule + self._file(name, tasks))

    async def _put_action(self, name: str, tasks: str) -> None:
        await self._call("PUT", f"actions/{name}", data=self._file(name, tasks))

    def _file(self, name: str, tasks: str) -> str:
        tasks = tasks.replace("DATE", f".schedule.date - {self._lag.days}")
        return f"name: {name}\nimage: busybox\nretry: 0\ntasks: {{{tasks}}}"

    async def _backfill(self, name: str, dates: list[str], **options: object) -> None:
        await self._call("POST", f"schedules/{name}/backfill", json={"from": dates[0], "to": dates[-1], **options})

    async def _run_at(self, name: str, day: str) -> str:
        tick = next(self._ticks)
        run = await self._call("POST", f"schedules/{name}/run", json={"at": day})
        self._requested_at[run["id"]] = tick
        if name == "Orders":
            self._export_requests.add((day, tick))
        return str(run["id"])

    async def _retry(self, run: str, body: dict[str, object]) -> str:
        tick = next(self._ticks)
        retry = await self._call("POST", f"runs/{quote(run)}/retry", json=body)
        self._requested_at[retry["id"]] = tick
        return str(retry["id"])

    async def _latest_runs(self, name: str) -> dict[str, str]:
        page = await self._call("GET", f"schedules/{name}/days?cursor={DATES[-1]}&limit={len(DATES) + 1}")
        return {one["date"]: one["run"] for one in page["items"] if one["run"]}

    async def _call(self, method: str, path: str, **given: Any) -> Any:
        await asyncio.sleep(_SETTLE_S)
        status, answer = await self._api.call(method, f"/api/v1/{path}", **given)
        assert status < 300, (method, path, answer)
        return answer

"""Runs with log output, and random queries over it."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.master import printed
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.printed import TASKS, Frame, Run, Wanted


@asynccontextmanager
async def printed_runs(directory: Path, *runs: Sequence[Frame]) -> AsyncIterator[tuple[Api, list[Run], FakeAgent]]:
    async with a_master(directory) as api, an_agent(api) as (agent, _):
        yield api, [await printed.a_printed_run(api, agent, frames) for frames in runs], agent


def some_selection(chance: random.Random) -> Wanted:
    wanted: Wanted = {}
    if chance.random() < 0.4:
        wanted["task"] = chance.choice(TASKS)
    if chance.random() < 0.3:
        wanted["step"] = chance.choice(["1", "2"])
    if chance.random() < 0.3:
        wanted["stream"] = chance.choice(["stdout", "stderr"])
    return wanted

"""A working day of a large organization, in virtual time, against the rate limit of a fake GitLab."""

import asyncio
import random
import time
from collections import Counter
from pathlib import Path

import pytest
from aiohttp import web

from pistage import wire
from pistage.core.model import Feature
from tests.support.chaos.cluster import until
from tests.support.forges.comments import CI, FILE
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import FakeForge, Quota
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.virtual_time import CLOCK

REPOSITORIES, PUSHES, DAY_S = 200, 500, 8 * 3600
#: GitHub's limit for a token. It is also the lowest that GitLab.com has proposed, where Git requests count too.
AN_HOUR = 5000
GITHUB_WRITES_AN_HOUR = 500


async def idle_until(at_s: float) -> None:
    """Skip ahead in steps, because each of an idle master's timers would cost CPU."""
    while (left_s := at_s - time.monotonic()) > 0:
        CLOCK.jump(min(left_s, 10))
        await asyncio.sleep(0.04)


async def push_and_pass(forge: FakeForge, agent: FakeAgent, path: str) -> None:
    async def has_state(*states: str) -> bool:
        return any(one["state"] in states for one in (await forge.statuses(path, commit)).values())

    commit = await forge.push(path, {"time": str(time.time())})
    await until(lambda: has_state("pending", "running"), 5)
    await agent.accept(assign := await agent.receive(wire.Assign))
    await asyncio.sleep(0.04)  # so that the start of the task gets a status too
    await agent.finish(assign)
    await until(lambda: has_state("success"), 5)


@pytest.mark.nightly("tests/integration/master/repositories/test_watch.py")
@pytest.mark.parametrize("kind", [FakeGitLab])
async def test_200_repositories_and_500_pushes_use_less_than_half_of_the_rate_limit(
    tmp_path: Path, kind: type[FakeForge]
) -> None:
    listings, polls = dict[tuple[str, int], web.Response](), Counter[str]()

    async def list_refs(request: web.Request) -> web.Response | None:
        """Answer a poll without starting Git again while the repository is unchanged."""
        if "Pistage" not in request.headers["User-Agent"]:
            return None
        polls[path := request.path[1:].partition(".git/")[0]] += 1
        if (key := (path, len(forge.repositories[path].history))) not in listings:
            listings[key] = await forge.git.answer(request)
        return web.Response(body=listings[key].body)

    paths, rng = [f"shop/part-{number}" for number in range(REPOSITORIES)], random.Random(1)
    async with (
        a_forge(kind, tmp_path / "forge") as forge,
        a_master_of(forge, tmp_path, lease=2 * DAY_S) as api,
        an_agent(api, features=tuple(Feature)) as (agent, _),
    ):
        forge.interfere_with_git = list_refs
        for path in paths:
            await forge.add_repository(path)
            await forge.push(path, {FILE: CI})
            await add_repository(api, path)
        forge.quota, began_s = Quota(AN_HOUR), time.monotonic()
        forge.requests.clear()
        polls.clear()
        for number in range(1, PUSHES + 1):
            await push_and_pass(forge, agent, rng.choice(paths))
            await idle_until(began_s + number * DAY_S / PUSHES)

        assert len(forge.quota.used) >= 8 and max(forge.quota.used) < AN_HOUR / 2, forge.quota.used
        assert sum(method != "GET" for method, *_ in forge.requests) / 8 < GITHUB_WRITES_AN_HOUR / 2
        assert min(polls[path] for path in paths) >= 8  # a lost webhook is still noticed

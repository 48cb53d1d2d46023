"""A working day of a large organization, in virtual time, against the rate limits of a fake GitHub and GitLab."""

import asyncio
import random
import re
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from pathlib import Path

import pytest
from aiohttp import web

from pistage import wire
from pistage.core.features import Feature
from tests.support.chaos.cluster import until
from tests.support.forges.comments import CI, FILE
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import FakeForge, Quota
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.virtual_time import CLOCK

REPOSITORIES, PUSHES, DAY_S = 200, 500, 8 * 3600
#: GitHub's limit for a token. It is also the lowest that GitLab.com has proposed, where Git requests count too.
AN_HOUR = 5000
#: GitHub's secondary limits. It does not say whether its limit for OAuth tokens covers those of installations.
WRITES_AN_HOUR, TOKENS_AN_HOUR, POINTS_A_MINUTE = 500, 2000, 900


def peak(times_s: list[float], period_s: float) -> int:
    """Return the highest number of the sorted times within any period."""
    return max((bisect_left(times_s, at_s + period_s) - index for index, at_s in enumerate(times_s)), default=0)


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
@pytest.mark.timeout(3_600)  # five minutes on an idle machine
@pytest.mark.parametrize("kind", [FakeGitLab, FakeGitHub, FakeGitHubForApp])
async def test_200_repositories_and_500_pushes_use_less_than_half_of_the_rate_limit(
    tmp_path: Path, kind: type[FakeForge]
) -> None:
    listings, polls = dict[tuple[str, int], web.Response](), Counter[str]()
    times_s = defaultdict[str, list[float]](list)  # by endpoint

    async def note(request: web.Request) -> None:
        times_s[f"{request.method} {re.sub('[0-9a-f]{40}|[0-9]+', '', request.path)}"].append(time.monotonic())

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
        forge.interfere = note
        polls.clear()
        for number in range(1, PUSHES + 1):
            await push_and_pass(forge, agent, rng.choice(paths))
            await idle_until(began_s + number * DAY_S / PUSHES)

        tokens = times_s["POST /api/v/app/installations//access_tokens"]
        writes = sorted(at for key, own in times_s.items() if own is not tokens and "GET" not in key for at in own)
        points = max(peak(own, 60) * (1 if "GET" in key else 5) for key, own in times_s.items())
        peaks = {"requests": max(forge.quota.used), "writes": peak(writes, 3600), "tokens": peak(tokens, 3600)}
        print(f"{kind.__name__}: an hour has at most {peaks}, and a minute {points} points of one endpoint")
        assert len(forge.quota.used) >= 8 and peaks["requests"] < AN_HOUR / 2
        assert peaks["writes"] < WRITES_AN_HOUR / 2 and peaks["tokens"] < TOKENS_AN_HOUR / 2
        assert points < POINTS_A_MINUTE / 2
        assert min(polls[path] for path in paths) >= 8  # a lost webhook is still noticed

"""End-to-end test that a browser session survives when the leader is killed."""

from pathlib import Path

import aiohttp

from tests.support.e2e.masters import a_group
from tests.support.e2e.processes import TOKEN, until
from tests.support.master.fakes import HELLO_YAML, Api


async def test_session_outlives_the_leader_that_created_it(tmp_path: Path) -> None:
    jar = aiohttp.CookieJar(unsafe=True)  # `unsafe` allows cookies for IP addresses
    async with a_group(tmp_path) as (masters, ask), aiohttp.ClientSession(cookie_jar=jar) as browser:
        leader = await ask.leader()

        async def call(name: str, method: str, path: str, **given: object) -> int:
            url = masters.urls[name]
            return (await Api(browser, url).call(method, path, headers={"Origin": url}, **given))[0]

        async def is_logged_in() -> bool:  # succeeds once the masters have exchanged their versions
            return await call(leader, "POST", "/api/v1/session", json={"token": TOKEN}) == 200

        async def has_begun(name: str) -> bool:
            return await call(name, "POST", "/api/v1/runs", data=HELLO_YAML) == 201

        async def is_known(name: str) -> bool:
            return await call(name, "GET", "/api/v1/session") == 200

        await until(is_logged_in)
        for name in masters.running:  # each master must have the session before the leader is killed
            await until(lambda name=name: is_known(name))
        masters.kill(leader)
        for name in masters.running:
            assert await call(name, "GET", "/api/v1/session") == 200
            await until(lambda name=name: has_begun(name))

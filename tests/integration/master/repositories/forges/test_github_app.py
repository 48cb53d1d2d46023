"""Tests of how long the tokens of a GitHub App are used, against a scripted API."""

import asyncio
import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.github_app import GitHubApp
from pistage.master.repositories.forges.http import ForgeHttp, ForgeRefusalError, forge_session
from pistage.validation import validated_json
from tests.support.forges.github import APP_ID, FakeGitHub, body_of_app
from tests.support.forges.servers import a_forge
from tests.support.nightly import only
from tests.support.virtual_time import CLOCK

PATH = "shop/prices"


class ScriptedApi:
    """Issues numbered tokens that last `life_s`, unless it answers with `status`. With the status 0, it hangs."""

    def __init__(self, life_s: int | None = 3600) -> None:
        self.life_s, self.status, self.issued, self.failed = life_s, 200, 0, 0
        self.app = GitHubApp(self, APP_ID, body_of_app("")["app_key"])

    async def fetch(self, kind: Any, path: str, token: str, body: object = None) -> Any:
        if self.status != 200:
            self.failed += 1
            await asyncio.sleep(0 if self.status else 20)
            raise ForgeRefusalError("http://git.test", path, self.status or 504, "")
        self.issued += body is not None
        answer = {"id": 7, "token": f"t{self.issued}"}
        if self.life_s:
            answer["expires_at"] = f"{datetime.fromtimestamp(time.time() + self.life_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
        return validated_json(kind, json.dumps(answer).encode())

    async def token_after(self, minutes: float) -> str:
        CLOCK.jump(60 * minutes)
        return await self.app.fetch_token(PATH, is_for_git=True)


@pytest.mark.parametrize(("life_s", "minutes"), [(3600, 58), (1800, 28), *only((None, 58), (600, 8), (7200, 118))])
async def test_token_is_used_in_an_outage_until_it_expires(life_s: int | None, minutes: int) -> None:
    api = ScriptedApi(life_s)
    assert await api.token_after(0) == "t1"
    api.status = 503
    assert await api.token_after(minutes) == "t1"
    with pytest.raises(PistageError) as raised:
        await api.token_after(2)
    assert raised.value.code is Code.UNAVAILABLE
    api.status = 200
    assert await api.token_after(0) == "t2"


async def test_hanging_api_delays_one_caller_a_minute_by_seconds() -> None:
    api = ScriptedApi()
    await api.token_after(0)
    api.status = 0
    CLOCK.jump(26 * 60)
    async with asyncio.timeout(6):
        assert [await api.token_after(0) for _ in range(3)] == ["t1"] * 3
    api.status = 200
    assert (api.failed, await api.token_after(1)) == (1, "t2")


async def test_removal_of_the_app_is_reported_although_its_token_has_not_expired() -> None:
    api = ScriptedApi()
    await api.token_after(0)
    api.status = 404
    assert await api.token_after(24) == "t1"
    with pytest.raises(PistageError, match="the App is installed"):
        await api.token_after(2)


async def test_the_fake_github_limits_a_token_to_its_permissions_repository_and_hour(tmp_path: Path) -> None:
    async def status(method: str, path: str) -> int:
        headers = {"Authorization": f"Bearer {token}"}
        async with session.request(method, f"{github.url}/api/v3/repos/{path}", headers=headers) as answer:
            return answer.status

    async with a_forge(FakeGitHub, tmp_path) as github, forge_session() as session:
        for path in (PATH, "shop/other"):
            await github.add_repository(path)
        app = GitHubApp(ForgeHttp(session, f"{github.url}/api/v3"), APP_ID, body_of_app("")["app_key"])
        token = await app.create_token(PATH, "", {"repository_hooks": "read"})
        paths = (PATH, f"{PATH}/hooks", f"{PATH}/activity", "shop/other")
        assert [await status("GET", path) for path in paths] == [200, 200, 403, 403]
        assert await status("POST", f"{PATH}/hooks") == 403
        CLOCK.jump(3600)
        assert await status("GET", PATH) == 401

"""Tests of `GET /runs?mine=true`, which lists the runs that the caller started, retried or pushed."""

from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.core import commands as c
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.settings import Forge, ForgeKind
from tests.support.master.fakes import HELLO_YAML, Api
from tests.support.master.repositories import NAME, a_push, a_repository, a_run_of
from tests.support.master.users import a_user, propose


@pytest.fixture
async def provider() -> AsyncIterator[str]:
    """Yield the URL of a server that answers 404 to everything."""
    async with TestServer(web.Application()) as server:
        yield str(server.make_url("/"))


async def mine(caller: Api, query: str = "") -> list[str]:
    status, page = await caller.call("GET", f"/api/v1/runs?mine=true{query}")
    assert status == 200, page
    return [run["id"] for run in page["items"]]


async def test_own_runs_are_those_that_the_user_started_retried_or_pushed(provider: str, api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="editor")
    ids = {}
    for forge, name in (("one", NAME), ("other", "other/tools")):
        settings = Forge(kind=ForgeKind.GITEA, url=provider + forge)
        await propose(api, c.PutForge(project="default", owner="cluster", name=forge, forge=settings))
        ids[name] = await a_repository(api, name, forge=forge, path=name)
    await propose(api, c.LinkAccount(user="ada", provider=f"{provider}one", account_id="7"))
    push = Push(ref="refs/heads/a", after="a" * 40, account=ForgeAccount(login="Lovelace", id="7"))
    await propose(api, c.NotePushes(repository_id=ids[NAME], pushes=(push,)))

    pushed = await a_run_of(api, a_push("a", sender="Lovelace"), HELLO_YAML)
    await a_run_of(api, a_push("a", repository="other/tools", sender="Lovelace"), HELLO_YAML)  # another person
    await a_run_of(api, a_push("b", sender="ada"), HELLO_YAML)  # her link contradicts the name
    of_bob = await a_run_of(api, a_push("c", sender="Bob"), HELLO_YAML)
    started = (await ada.call("POST", "/api/v1/runs", data=HELLO_YAML))[1]["id"]
    await api.call("POST", f"/api/v1/runs/{pushed}/cancel")
    await api.ended(pushed)
    retried = (await bob.call("POST", f"/api/v1/runs/{pushed}/retry"))[1]["id"]

    assert (await mine(ada), await mine(bob)) == ([started, pushed], [retried, of_bob])
    assert await mine(api) == []  # although the cluster token added the repositories
    for query in (f"&cursor={started}", "&state=cancelled", f"&repository={NAME}", f"&name={NAME}/Hello"):
        assert await mine(ada, query) == [pushed], query

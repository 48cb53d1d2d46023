"""Warnings about tokens and certificates that expire, who sees them, and how they end."""

import asyncio
import ssl
from datetime import timedelta
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp.test_utils import TestServer

from pistage.core.access import UserKind
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge, a_master_of, add_repository
from tests.support.forges.site import TOKEN as PROVIDER_TOKEN
from tests.support.git.server import a_git_server
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.join_tokens import INVITATIONS, a_line, join
from tests.support.master.secrets.vaults import StandInVault
from tests.support.master.three_masters import three_masters
from tests.support.master.users import DAY_MS, a_project, a_token, a_user
from tests.support.virtual_time import CLOCK
from tests.support.year.certificates import DatedAuthority, check_dates_by_virtual_clock, moved_now

STOPS = "/api/v1/stops"


async def warnings(api: Api, query: str = "") -> list[dict[str, Any]]:
    status, page = await api.call("GET", STOPS + query)
    assert status == 200, page
    return page["items"]


async def names(api: Api, query: str = "") -> list[str]:
    return [one["name"] for one in await warnings(api, query)]


async def next_round() -> None:
    CLOCK.jump(60)
    await asyncio.sleep(2)


async def skip(days: float) -> None:
    await next_round()  # a master records the uses of tokens once a minute
    CLOCK.jump(days * 86_400)
    await next_round()


async def test_a_used_token_is_announced_to_those_who_can_replace_it(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await a_project(api, "lab")
        for name, roles in {"ada": {"default": "admin"}, "bob": {"lab": "admin"}, "eve": {"default": "editor"}}.items():
            await a_user(api, name, **roles)
        await a_user(api, "ci", kind=UserKind.SERVICE, default="runner", lab="runner")
        ada, bob, eve = [await a_token(api, name, age_ms=999 * DAY_MS) for name in ("ada", "bob", "eve")]
        here, there, _unused = [await a_token(api, "ci", project=one) for one in ("default", "lab", "default")]
        everywhere, of_ada, of_eve = [await a_token(api, name) for name in ("ci", "ada", "eve")]
        for token in (here, there, everywhere, of_ada, of_eve):
            await token.call("GET", "/api/v1/session")
        await skip(75)
        assert await names(ada) == await names(api) == []
        await skip(2)
        assert set(await names(api)) == {here.token_id, everywhere.token_id}
        assert set(await names(ada)) == {here.token_id, of_ada.token_id}
        assert await names(bob, "?project=lab") == [there.token_id]
        assert await names(eve) == [of_eve.token_id]
        assert await names(await a_token(api, "ada", project="default", role="viewer")) == []
        (warning,) = await warnings(bob, "?project=lab")
        assert warning["message"].startswith(f"the API token {there.token_id} of ci expires on ")
        assert f"`pistage token rm {there.token_id}`" in warning["hint"]
        assert (await bob.call("DELETE", f"/api/v1/tokens/{there.token_id}"))[0] == 204
        assert await names(bob, "?project=lab") == []
        await skip(14)
        assert await names(ada) == []


async def test_the_join_token_of_a_pool_is_announced_before_it_or_its_creators_token_ends(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        operator = await a_user(api, "root", is_operator=True)  # the token lasts 90 days
        await a_user(api, "ada", default="admin")
        ada = await a_token(api, "ada", age_ms=999 * DAY_MS)
        lasting = {"age_s": 150 * 86_400}
        pool, of_operator = await a_line(api, agents=9, **lasting), await a_line(operator, agents=9, **lasting)
        used_up, brief = await a_line(api, **lasting), await a_line(api, agents=9)
        await a_line(api, agents=9, **lasting)
        for number, line in enumerate((pool, of_operator, used_up, brief)):
            assert await join(api, line, f"{number:026}") < 300
        assert await names(api) == []
        await skip(80)
        assert await names(api) == [of_operator["id"]]
        assert await names(ada) == []
        await skip(60)
        assert await names(api) == [pool["id"]]
        await api.call("DELETE", f"{INVITATIONS}/{pool['id']}")
        assert await names(api) == []


async def test_a_supplied_certificate_is_announced_until_its_file_is_renewed(tmp_path: Path, monkeypatch) -> None:
    def renew() -> None:
        authority.issue(moved_now() + timedelta(days=90)).private_key_and_cert_chain_pem.write_to_path(file)

    check_dates_by_virtual_clock(monkeypatch)
    authority, file = DatedAuthority("Public CA", moved_now() + timedelta(days=999)), tmp_path / "tls.pem"
    renew()
    make_key_file(tmp_path / "key")
    settings = {"tls": "on", "cluster_key_file": tmp_path / "key", "tls_cert": file, "tls_key": file}
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cadata=authority.pem), force_close=True)
    async with (
        a_master(tmp_path / "master", **settings) as master,
        aiohttp.ClientSession(connector=connector, headers={"Authorization": f"Bearer {TOKEN}"}) as session,
    ):
        browser = Api(session, master.url)
        await skip(75)
        assert await warnings(browser) == []
        await skip(8)
        (warning,) = await warnings(browser)
        assert (warning["kind"], warning["remedy"]["code"]) == ("certificate", "renew_certificate")
        renew()
        await next_round()
        assert await warnings(browser) == []
        await skip(8)
        assert await warnings(browser) == []


async def test_every_master_reports_the_vault_tokens_of_all(tmp_path: Path) -> None:
    vault = StandInVault()
    (file := tmp_path / "token").write_text(vault.limited_token(8 * 86_400))
    async with (
        TestServer(vault.app()) as server,
        three_masters(tmp_path, vault=str(server.make_url("/")), vault_token_file=file) as masters,
    ):
        leader = await masters.leader()
        assert await warnings(leader) == []
        CLOCK.jump(2 * 86_400)
        await asyncio.sleep(5)
        await masters.leader()
        for url in masters.urls:
            assert sorted(await names(Api(masters.session, url))) == sorted(masters.urls)
        _, first = await leader.call("GET", f"{STOPS}?limit=2")
        _, second = await leader.call("GET", STOPS, params={"cursor": first["next"]})
        assert [one["name"] for one in first["items"] + second["items"]] == sorted(masters.urls)
        await masters.stop(gone := next(url for url in masters.urls if url != leader.url))
        assert set(await names(leader)) == set(masters.urls) - {gone}
        file.write_text(vault.token(period_s=3600))
        await asyncio.sleep(5)
        assert await warnings(leader) == []


async def test_a_providers_token_is_announced_to_the_admins_of_its_project(tmp_path: Path) -> None:
    async with a_forge(FakeGitHub, tmp_path / "forge") as forge:
        forge.expiries[PROVIDER_TOKEN] = moved_now() + timedelta(days=10)
        await forge.add_repository("shop/prices")
        async with a_master_of(forge, tmp_path) as api:
            await a_project(api, "lab")
            await add_repository(api, "shop/prices")
            (warning,) = await warnings(await a_user(api, "ada", default="admin"))
            assert warning["remedy"] == {"code": "reconnect_provider", "provider": "git"}
            assert await warnings(await a_user(api, "eve", default="editor")) == []
            assert await warnings(api, "?project=lab") == []


async def test_the_ca_of_a_plain_git_repository_is_announced_until_it_is_replaced(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with (
        a_git_server(tmp_path / "git") as git,
        a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api,
    ):
        git.repository("prices").commit({"a": "1"})
        for days, expected in ((5, ["prices"]), (500, [])):
            authority = DatedAuthority("Shop CA", moved_now() + timedelta(days=days), age_days=100)
            body = {"url": f"{git.url}/prices", "authority": authority.pem}
            assert (await api.call("PUT", "/api/v1/repositories/prices", json=body))[0] < 300
            assert await names(api) == expected

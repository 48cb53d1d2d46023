"""Failures of outgoing workers, in the metrics and in the cluster status."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.cli.cluster_status import fetch_group_status, outgoing_lines
from pistage.client import Client
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork
from pistage.core import limits
from pistage.core.commands import versions
from pistage.master.files import block_archiver
from tests.support.e2e.processes import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import CI, a_forge, a_master_of, add_repository
from tests.support.master.backup.clusters import a_build
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, a_master
from tests.support.master.users import a_user
from tests.support.ports import free_port
from tests.support.prometheus import samples_in

LOOPBACK = ("127.0.0.0/8",)
SERIES = 'pistage_outgoing_failing{worker="%s",project="%s",destination="%s"}'


async def failing(api: Api) -> set[str]:
    return {one for one in samples_in((await api.call("GET", "/metrics"))[1]) if one.startswith("pistage_outgoing")}


async def until_failing(api: Api, *labels: tuple[str, str, str]) -> None:
    async def is_shown() -> bool:
        return await failing(api) == {SERIES % one for one in labels}

    await until(is_shown, 60)


async def status_lines(api: Api, token: str = TOKEN) -> dict[str, bool]:
    async def fetch() -> dict[str, bool]:
        async with Client([api.url], token, network=SocketNetwork("")) as client:
            return dict(outgoing_lines(await fetch_group_status(client, with_disk_usage=True)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pistage.cli.cluster_status._PATIENCE_S", 60.0)
        return await asyncio.to_thread(run_blocking, fetch())


async def add_channel(api: Api, name: str, url: str) -> None:
    status, answer = await api.call("PUT", f"/api/v1/notices/{name}", json={"url": url, "on": ["succeeded"]})
    assert status in {200, 201}, answer


@pytest.mark.parametrize("remedy", ["delivery", "test", "replacement", "removal"])
async def test_failing_channel_is_reported_beside_a_working_one_until_it_is_fixed(tmp_path: Path, remedy: str) -> None:
    async with a_receiver(statuses=[404]) as broken, a_receiver() as working:
        async with a_master(tmp_path, notice_allow=LOOPBACK) as api:
            await add_channel(api, "broken", f"{broken.url}/hidden")
            await add_channel(api, "working", working.url)
            await a_build(api, "word")
            await working.until(len)
            await until_failing(api, ("notifications", "default", "broken"))
        async with a_master(tmp_path, notice_allow=LOOPBACK) as api:
            assert await failing(api) == {SERIES % ("notifications", "default", "broken")}
            remedies: dict[str, Any] = {
                "delivery": lambda: a_build(api, "other"),
                "test": lambda: api.call("POST", "/api/v1/notices/broken/test"),
                "replacement": lambda: add_channel(api, "broken", working.url),
                "removal": lambda: api.call("DELETE", "/api/v1/notices/broken"),
            }
            await remedies[remedy]()
            await until_failing(api)


async def test_failing_url_of_a_pipeline_is_reported_by_position_for_a_day(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        a_receiver(statuses=[404]) as broken,
        a_receiver() as working,
        a_master(tmp_path, notice_allow=LOOPBACK) as api,
    ):
        notify = ", ".join(f"{{url: '{one.url}/hidden', on: [succeeded]}}" for one in (broken, working))
        run_id = await a_build(api, "word", definition=f"{HELLO_YAML}notify: [{notify}]\n")
        name = f"notify[0] of {(await api.run(run_id))['name']}"
        await working.until(len)
        await until_failing(api, ("notifications", "default", name))
        assert await status_lines(api) == {
            f"notifications: failing for {name} in project default: it answered 404": True,
            "repositories: no failures": False,
            "statuses: no failures": False,
            "backups: none is recorded; run `pistage cluster backup`": True,
        }
        assert await status_lines(api, (await a_user(api, "ada", default="admin")).token) == {}
        monkeypatch.setattr(limits, "NOTICE_AGE_MAX_MS", -1000)
        assert await failing(api) == set()


async def test_no_failure_is_stored_while_a_master_is_older(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", 5)
    async with a_receiver(statuses=[404]) as broken, a_master(tmp_path, notice_allow=LOOPBACK) as api:
        await add_channel(api, "broken", broken.url)
        run_id = await a_build(api, "word")

        async def is_given_up() -> bool:
            return "given_up" in str(await api.call("GET", f"/api/v1/runs/{run_id}/notices"))

        await until(is_given_up)
        async with api.master.context.replica.reader.single() as snapshot:
            assert await snapshot.rows("SELECT 1 FROM failing_notice") == []
        assert "notifications: no failures" not in await status_lines(api)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("no_service", "it answered 404: no_service"),
        ('{"message": "Unknown Webhook", "code": 10015}', "it answered 404: Unknown Webhook"),
        ("Cannot POST /hidden", "it answered 404"),
    ],
)
async def test_channel_test_shows_only_a_known_explanation(tmp_path: Path, body: str, reason: str) -> None:
    async def answer(*_: object) -> web.Response:
        return web.Response(status=404, text=body)

    async with a_receiver(answer=answer) as chat, a_master(tmp_path, notice_allow=LOOPBACK) as api:
        await add_channel(api, "chat", f"{chat.url}/hidden")
        assert (await api.call("POST", "/api/v1/notices/chat/test"))[1]["reason"] == reason


async def test_rejected_statuses_are_reported_by_repository(tmp_path: Path) -> None:
    async def refuse(request: web.Request) -> web.Response | None:
        return web.json_response({"message": "no"}, status=403) if "/shop/a/statuses/" in request.path else None

    async with a_forge(FakeGitHub, tmp_path / "forge") as site, a_master_of(site, tmp_path) as api:
        for path in ("shop/a", "shop/b"):
            await site.add_repository(path)
            await site.push(path, {".pistage/ci.yaml": CI})
            await add_repository(api, path)
        site.interfere = refuse
        _, commit = [await site.push(path, {"new": "text"}) for path in ("shop/a", "shop/b")]
        await until(lambda: site.statuses("shop/b", commit))
        await until_failing(api, ("statuses", "default", "shop/a"))
        site.interfere = None
        await site.push("shop/a", {"newer": "text"})
        await until_failing(api)


async def test_failing_archive_is_reported_until_it_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_archiver, "_EVERY_S", 0.05)
    (archive := tmp_path / "archive").mkdir()
    async with a_master(tmp_path / "m", archive=f"file://{archive}") as api:
        archive.rmdir()
        archive.touch()
        await a_build(api, "word", is_sealed=True)
        api.master.context.archiver.wake()
        await until_failing(api, ("archive", "", "logs"), ("archive", "", "artifacts"))
        archive.unlink()
        archive.mkdir()
        api.master.context.archiver.wake()
        await until_failing(api)


async def test_unreachable_collector_and_vault_are_reported_without_credentials(tmp_path: Path) -> None:
    (token := tmp_path / "token").write_text("hidden")
    nowhere = f"http://127.0.0.1:{free_port()}"
    async with a_master(tmp_path / "m", traces_url=nowhere, vault=nowhere, vault_token_file=token) as api:
        await a_build(api, "word")
        await until_failing(api, ("traces", "", "collector"), ("vault", "", "token renewal"))
        api.master.context.archiver.last_error = "PUT https://key:hidden@store/a?sig=hidden failed"
        assert (await status_lines(api))[f"archive: failing for logs on {api.url}: PUT https://store/a failed"]

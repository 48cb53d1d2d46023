"""Tests of how an agent joins a cluster with a join token (a registration token).

By joining, the agent registers a credential of its own, which it stores on disk.
"""

import os
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.session.credential import join_cluster
from pistage.config.services import AgentConfig
from pistage.errors import PistageError
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.tls.certificates import read_authorities
from pistage.wire.invitations import JOIN_PATH, Invitation, parse_join_token
from tests.support.master.fakes import a_master
from tests.support.master.tls.company import CompanyCertificates
from tests.support.ports import free_port


@asynccontextmanager
async def a_proxy(answer: Callable[[], web.Response], tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
    """Start a fake reverse proxy that responds with `answer`, and yield a join token for its address."""

    async def join(_: web.Request) -> web.Response:
        return answer()

    app = web.Application()
    app.router.add_post(JOIN_PATH, join)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield Invitation(masters=(f"http://127.0.0.1:{runner.addresses[0][1]}",), secret="s").line()
    finally:
        await runner.cleanup()


async def test_join_retries_on_gateway_errors_from_a_proxy(tmp_path: Path) -> None:
    answers = [
        web.Response(status=502),
        web.json_response(["no upstream"], status=503),
        web.json_response({"message": "no upstream"}, status=503),
        web.Response(status=204),
    ]
    async with a_proxy(lambda: answers.pop(0)) as line:
        settings, secret = await join_cluster(AgentConfig(data_dir=tmp_path, join=line), None)
        assert settings.masters == parse_join_token(line).masters and secret
        assert not answers
        assert (await join_cluster(AgentConfig(data_dir=tmp_path), None))[1] == secret


async def test_agent_credential_is_synced_to_disk_before_joining(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    durable: set[str] = set()
    asked: list[set[str]] = []

    def fsync(descriptor: int, fsync: Callable[[int], None] = os.fsync) -> None:
        fsync(descriptor)
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_dir():
            durable.update(one.name for one in path.iterdir())

    def answer() -> web.Response:
        asked.append(durable.copy())
        return web.Response(status=204)

    monkeypatch.setattr(os, "fsync", fsync)
    async with a_proxy(answer) as line:
        await join_cluster(AgentConfig(data_dir=tmp_path, join=line), None)
    assert [{"credential", "id"} <= names for names in asked] == [True]


async def test_rejoining_agent_keeps_its_id_but_a_copy_gets_a_new_id(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:

        async def join(name: str) -> str:
            _, made = await api.call("POST", "/api/v1/agents/invitations")
            await join_cluster(AgentConfig(data_dir=tmp_path / name, join=made["line"]), None)
            return (tmp_path / name / "id").read_text()

        known = await join("a")
        assert await join("a") == known
        (tmp_path / "copy").mkdir()
        (tmp_path / "copy" / "id").write_text(known)
        assert await join("copy") != known
        (tmp_path / "copy" / "id").write_text(known)
        (tmp_path / "copy" / "credential").unlink()
        (tmp_path / "copy" / "journal").mkdir()  # the copy has run tasks under this id
        with pytest.raises(PistageError, match="another agent has the id"):
            await join("copy")
        await api.call("POST", f"/api/v1/agents/{known}/revoke")
        assert await join("copy") == known


async def test_own_masters_and_tls_ca_replace_those_of_the_join_token(tmp_path: Path) -> None:
    company = CompanyCertificates(tmp_path)
    make_key_file(tmp_path / "key")
    hidden = (f"https://127.0.0.1:{free_port()}",)
    line = Invitation(masters=hidden, authority=read_authorities(tmp_path / "key"), secret="s").line()
    async with a_proxy(lambda: web.Response(status=204), company.server_context()) as own:
        balancer = parse_join_token(own).masters[0].replace("http://127.0.0.1", "https://localhost")
        given = AgentConfig(data_dir=tmp_path / "agent", join=line, masters=(balancer,), tls_ca=str(company.root))
        settings, secret = await join_cluster(given, None)
    assert secret and (settings.masters, settings.tls_ca) == (given.masters, given.tls_ca)

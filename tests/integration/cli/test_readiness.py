"""Tests of when masters and agents report readiness to systemd, and of when an embedded cluster counts as started."""

import asyncio
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import aiohttp
import pytest

from pistage.agent.runtimes.process.host import HostRuntime
from pistage.agent.service import AgentService
from pistage.background import running
from pistage.cli.commands.cluster import serve
from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir
from pistage.config.services import AgentConfig, MasterConfig
from pistage.value import replace
from pistage.wire import Welcome, new_id
from tests.support.agent.fake_master import TOKEN, fake_master
from tests.support.ports import free_port, free_ports


@pytest.fixture
def systemd(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    interval, name = sys.getswitchinterval(), new_id()
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    monkeypatch.setattr(serve, "read_token", lambda _: TOKEN)
    monkeypatch.setattr(serve, "long_lived", nullcontext)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        listener.setblocking(False)
        yield listener
    sys.setswitchinterval(interval)


async def until_ready(systemd: socket.socket) -> None:
    async with asyncio.timeout(120):
        assert await asyncio.get_running_loop().sock_recv(systemd, 100) == b"READY=1"
    assert "NOTIFY_SOCKET" not in os.environ


@pytest.mark.parametrize("count", [1, 3])
async def test_master_is_ready_once_it_listens_even_without_its_peers(
    systemd: socket.socket, tmp_path: Path, count: int
) -> None:
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(count)]
    settings = MasterConfig(data_dir=tmp_path, listen=urls[0].removeprefix("http://"), peers=tuple(urls))
    async with running(serve.serve_master(settings)), aiohttp.ClientSession() as session:
        await until_ready(systemd)
        async with session.get(f"{urls[0]}/readyz") as response:
            assert (response.status == 200) == (count == 1)


async def test_agent_is_ready_once_it_has_registered(
    systemd: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serve, "AGENT_READY_S", 3600.0)
    async with fake_master() as master:
        settings = AgentConfig(data_dir=tmp_path, masters=(master.url,), runtime="host", allow_host_runtime=True)
        async with running(serve.serve_agent(settings)):
            await until_ready(systemd)
            assert master.hellos


async def test_agent_registers_again_without_a_warning_if_its_runtime_opens_late(
    systemd: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    is_welcomed, open_runtime, welcomed = asyncio.Event(), HostRuntime.open, AgentService.welcomed

    async def note_welcome(agent: AgentService, welcome: Welcome, *, sent_s: float) -> None:
        await welcomed(agent, welcome, sent_s=sent_s)
        is_welcomed.set()

    async def open_late(runtime: HostRuntime, background: asyncio.TaskGroup) -> None:
        await is_welcomed.wait()
        await open_runtime(runtime, background)
        monkeypatch.setattr(HostRuntime, "offer", replace(runtime.offer, labels={"arch": "riscv64"}))

    monkeypatch.setattr(serve, "AGENT_READY_S", 3600.0)
    monkeypatch.setattr("pistage.agent.service._OPENING_S", 0.0)
    monkeypatch.setattr(AgentService, "welcomed", note_welcome)
    monkeypatch.setattr(HostRuntime, "open", open_late)
    async with fake_master() as master:
        settings = AgentConfig(data_dir=tmp_path, masters=(master.url,), runtime="host", allow_host_runtime=True)
        async with running(serve.serve_agent(settings)):
            await until_ready(systemd)
            assert len(master.hellos) > 1
            assert "session ended" not in caplog.text


async def test_agent_without_a_master_does_not_hold_up_the_boot(
    systemd: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serve, "AGENT_READY_S", 0.0)
    masters = (f"http://127.0.0.1:{free_port()}",)
    settings = AgentConfig(data_dir=tmp_path, masters=masters, runtime="host", allow_host_runtime=True)
    async with running(serve.serve_agent(settings)):
        await until_ready(systemd)


async def test_embedded_cluster_starts_only_after_its_slow_agent_has_opened_its_runtime(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_welcomed, open_runtime, welcomed = asyncio.Event(), HostRuntime.open, AgentService.welcomed
    is_open = False

    async def note_welcome(agent: AgentService, welcome: Welcome, *, sent_s: float) -> None:
        await welcomed(agent, welcome, sent_s=sent_s)
        is_welcomed.set()

    async def open_slowly(runtime: HostRuntime, background: asyncio.TaskGroup) -> None:
        nonlocal is_open
        await is_welcomed.wait()
        await open_runtime(runtime, background)
        is_open = True

    monkeypatch.setattr("pistage.agent.service._OPENING_S", 0.0)
    monkeypatch.setattr(AgentService, "welcomed", note_welcome)
    monkeypatch.setattr(HostRuntime, "open", open_slowly)
    async with embedded.cluster(LocalDataDir(tmp_path), choice=await embedded.choose_runtime("host")):
        assert is_open

"""The shipped alerts in a real Prometheus, which scrapes three masters and an agent with a token for metrics.

Durations are scaled by `faster`. Free disk space and an agent's clock are simulated; all other faults are real.
"""

import asyncio
import re
import shutil
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage import wire
from pistage.agent.health import HealthPort
from pistage.background import running
from pistage.core.commands import versions
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.e2e.processes import ended, until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import CI, a_forge, add_repository, be_patient
from tests.support.master.fake_receiver import FakeReceiver, a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, FakeAgent, an_agent
from tests.support.master.reuse import a_real_agent
from tests.support.master.three_masters import Masters, three_masters
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.users import a_scoped_token
from tests.support.ports import free_port
from tests.support.prometheus import SCRAPE_S, PrometheusServer, a_prometheus, faster, shipped_alerts

SOAK_S = 60  # twice as long as the slowest scaled alert needs
HALF_LIFE_S = 30  # of the free space on a disk that fills
#: The alerts that each fault raises, with their labels.
ALERTS_OF = {
    "no_backup": ["PistageNoBackup"],
    "stop_backups": ["PistageBackupOld"],
    "damage_logs": ["PistageOutputDamaged"],
    "break_neighbors": [
        'PistageOutgoingFails worker="statuses",destination="shop/refused"',
        'PistageOutgoingFails worker="notifications",destination="chat"',
        'PistageOutgoingFails worker="archive"',
        'PistageRepositoryFails repository="shop/gone"',
        "PistageTracesFail",
    ],
    "age_a_token": ['PistageProviderTokenExpires provider="git"'],
    "starve_a_pool": ['PistageTasksStuck agent="pool=burst"', 'PistageTasksWaitLong agent="pool=burst"'],
    "break_agents": ["PistageAgentsLost", "PistageAgentsTakeNoWork", "PistageClockOff"],
    "fill_disks": ["PistageDiskFills", "PistageDiskFullSoon", "PistageAgentDiskFills"],
    "stop_a_follower": ["PistageMasterDown", "PistageMasterBehind"],
    "lose_the_quorum": ["PistageNoLeader", "PistageDeliveriesWait"],
}


async def refuse(*_: object) -> web.Response:
    return web.Response(status=403)


@dataclass
class Installation:
    """A cluster with its neighbors, and a method for each fault."""

    directory: Path
    stack: AsyncExitStack
    masters: Masters
    api: Api
    forge: FakeGitHub
    chat: FakeReceiver
    collector: FakeReceiver
    prometheus: PrometheusServer
    is_backed_up: bool = True
    filling_since_s: float | None = None

    def free_bytes(self) -> int:
        if self.filling_since_s is None:
            return 10**11
        return int(4e8 * 0.5 ** ((time.monotonic() - self.filling_since_s) / HALF_LIFE_S))

    async def work(self) -> None:
        """Finish a run, and give the backup and the archive their turn."""
        await ended(self.api, (await self.api.submit("name: Load\nrun: echo hello\nagent: {pool: real}\n"))["id"])
        if self.is_backed_up:
            await self.api.call("POST", "/api/v1/cluster/backup/complete")
        self.masters.up[self.api.url].context.archiver.wake()

    async def until_firing(self, *faults: str, is_working: bool = True) -> None:
        missing = {alert for fault in faults for alert in ALERTS_OF[fault]}

        async def all_fired() -> bool:
            if is_working:
                await self.work()
            for alert in list(missing):
                name, _, labels = alert.partition(" ")
                if await self.prometheus.query(f'ALERTS{{alertstate="firing",alertname="{name}",{labels}}}'):
                    missing.remove(alert)
            return not missing

        try:
            await until(all_fired)
        except TimeoutError:
            pytest.fail(f"these alerts did not fire: {sorted(missing)}")

    async def work_until(self, expr: str) -> None:
        async def is_true() -> bool:
            await self.work()
            return bool(await self.prometheus.query(expr))

        await until(is_true)

    async def stop_backups(self) -> None:
        self.is_backed_up = False

    async def damage_logs(self) -> None:
        async with an_agent(self.api, labels={"pool": "lying"}) as (agent, _):
            await self.api.submit(HELLO_YAML + "agent: {pool: lying}\n")
            await agent.accept(assign := await agent.receive(wire.Assign))
            await agent.print(assign, b"stored")
            await agent.finish(assign, length=6, sha256="0" * 64)

    async def break_neighbors(self) -> None:
        async def interfere(request: web.Request) -> web.Response | None:
            return await refuse() if "/statuses/" in request.path or "/shop/gone" in request.path else None

        self.chat.answer = self.collector.answer = refuse
        self.forge.interfere = interfere
        self.forge.may_clone = lambda path, password: path != "shop/gone"
        for path in ("shop/refused", "shop/gone"):
            await self.forge.push(path, {"fault": "text"})
        (archive := self.directory / "archive").rename(self.directory / "away")
        archive.touch()

    async def age_a_token(self) -> None:
        self.forge.expiries[self.forge.body["token"]] = datetime.now(UTC) + timedelta(days=2)
        await self.api.call("PUT", "/api/v1/forges/git", json=self.forge.body)

    async def starve_a_pool(self) -> None:
        await self.api.submit(HELLO_YAML + "agent: {pool: burst}\n")

    async def break_agents(self) -> None:
        async with an_agent(self.api):
            pass  # never returns, and is lost
        agent, _ = await self.stack.enter_async_context(an_agent(self.api))
        await agent.send(wire.Leaving(reason="its disk is full"))
        await self.stack.enter_async_context(running(beat_with_wrong_clock(agent)))

    async def fill_disks(self) -> None:
        self.filling_since_s = time.monotonic()

    async def stop_a_follower(self) -> None:
        await self.masters.stop(next(url for url in self.masters.up if url != self.api.url))

    async def lose_the_quorum(self) -> None:
        await self.stop_a_follower()
        await until(lambda: not self.masters.up[self.api.url].context.replica.is_leading)
        assert (await send(self.api))[0] == 202


async def beat_with_wrong_clock(agent: FakeAgent) -> None:
    while not agent.socket.closed:
        await agent.send(wire.AgentHeartbeat(number=0, clock_offset_ms=60_000))
        await agent.socket.receive()
        await asyncio.sleep(0.5)


async def an_installation(stack: AsyncExitStack, directory: Path) -> Installation:
    enter = stack.enter_async_context
    chat, collector = await enter(a_receiver()), await enter(a_receiver())
    forge = await enter(a_forge(FakeGitHub, directory / "forge"))
    (directory / "archive").mkdir()
    make_key_file(directory / "key")
    settings: dict[str, Any] = {"cluster_key_file": directory / "key", "archive": f"file://{directory}/archive"}
    settings |= {"traces_url": collector.url, "notice_allow": ("127.0.0.0/8",), "lease": 30.0, "election_timeout": 5.0}
    masters = await enter(three_masters(directory, **settings))
    api = await masters.leader()
    await until(lambda: masters.up[api.url].context.replica.command_version == versions.NEWEST)
    for master in masters.up.values():
        master.context.sealer._delay_s = 0.0
    health = f"127.0.0.1:{free_port()}"
    await enter((port := HealthPort(directory)).listening(health))
    port.agent = await enter(a_real_agent(masters.urls, directory, labels={"pool": "real"}, disk_free_min=0))
    jobs = {"pistage": [url.removeprefix("http://") for url in masters.urls], "pistage-agent": [health]}
    prometheus = await enter(a_prometheus(directory / "prometheus", (await a_scoped_token(api, "metrics")).token, jobs))
    await api.call("PUT", "/api/v1/forges/git", json=forge.body)
    for path in ("shop/refused", "shop/gone"):
        await forge.add_repository(path)
        await forge.push(path, {".pistage/ci.yaml": CI})
        await add_repository(api, path)
    await api.call("PUT", "/api/v1/notices/chat", json={"url": chat.url, "on": ["succeeded"]})
    await put(api)
    return Installation(directory, stack, masters, api, forge, chat, collector, prometheus)


def test_every_shipped_alert_has_a_fault_and_scaled_durations() -> None:
    raised = {alert.partition(" ")[0] for alerts in ALERTS_OF.values() for alert in alerts}
    assert raised == {rule["alert"] for rule in shipped_alerts()}
    for rule in map(faster, shipped_alerts()):
        assert not re.search(r"\b\d+[mhdwy]\b| \* ", f"{rule['expr']} {rule['for']}")


@pytest.mark.nightly("tests/system/test_deploy.py")
@pytest.mark.prometheus
async def test_no_alert_fires_in_a_soak_and_each_fires_for_its_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    usage = shutil.disk_usage(tmp_path)._replace(total=10**12, free=10**11)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    async with AsyncExitStack() as stack:
        site = await an_installation(stack, tmp_path)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=site.free_bytes()))
        await site.until_firing("no_backup", is_working=False)
        await site.work_until("absent(ALERTS)")

        await site.forge.push("shop/refused", {"soak": "text"})
        await site.api.submit("name: Gated\ntasks: {deploy: {approve: true, run: x}}")
        for _ in range(2):
            await site.api.submit("name: Limited\nconcurrency: 1\nagent: {pool: real}\nrun: exec sleep 3600\n")
        await site.work_until(
            f'count_over_time((pistage_tasks{{state="queued"}} > 0)[1h:{SCRAPE_S}s]) > {SOAK_S // SCRAPE_S + 5}'
        )
        assert await site.prometheus.query(f'count_over_time(ALERTS{{alertstate="firing"}}[{SOAK_S}s])') == []
        assert len(await site.prometheus.query("up == 1")) == 4
        assert all((site.chat.got, site.collector.got, list((tmp_path / "archive").iterdir())))
        for run in (await site.api.call("GET", "/api/v1/runs?name=Limited"))[1]["items"]:
            await site.api.call("POST", f"/api/v1/runs/{run['id']}/cancel")

        together = [fault for fault in ALERTS_OF if fault not in {"no_backup", "lose_the_quorum"}]
        for fault in together:
            await getattr(site, fault)()
        await site.until_firing(*together)
        await site.lose_the_quorum()
        await site.until_firing("lose_the_quorum", is_working=False)

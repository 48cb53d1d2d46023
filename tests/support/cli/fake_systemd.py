"""A machine for `cluster init --install`, below a temporary directory. Its services are real, and run in threads."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from pistage import __version__
from pistage.agent.service import AgentService
from pistage.agent.session.credential import join_cluster
from pistage.cli.commands.cluster.install.machine import LocalMachine
from pistage.cli.process.background import run_service_in_thread
from pistage.config.layers import load, read_token
from pistage.config.services import AgentConfig, MasterConfig
from pistage.master.service import Master


class FakeSystemd(LocalMachine):
    """Fakes users, owners and `systemctl`. `tests/system/machine/test_install.py` uses the real ones."""

    def __init__(self, root: Path, services: ExitStack) -> None:
        super().__init__(root)
        (root / "run/systemd/system").mkdir(parents=True)
        self.answers = {"id -u": (True, "0"), f"{self.program} version": (True, __version__), "id pistage": (False, "")}
        self.units: set[str] = set()
        self.changes: list[str] = []
        self.fails_each_change_once = False
        self._services = services

    def call(self, *words: str | Path) -> tuple[bool, str]:
        if (line := " ".join(map(str, words))) in self.answers:
            return self.answers[line]
        if words[0] == "git" or words[1] in ("is-enabled", "is-active"):
            return words[0] == "git" or words[2] in self.units, ""
        self.changes.append(line)
        if self.fails_each_change_once and self.changes.count(line) == 1:
            return False, "interrupted"
        match words:
            case ("useradd", *_):
                self.answers["id pistage"] = True, ""
            case ("systemctl", "enable", "--now", str(unit)):
                service = self._master() if unit == "pistage-master" else self._agent()
                self._services.enter_context(run_service_in_thread(service, when_failed=lambda _: None))
                self.units.add(unit)
            case ("cp" | "rm", *_):
                return super().call(*words)
        return True, ""

    def _master(self) -> Master:
        settings = load(MasterConfig, environ={}, flags={"lease": 600}, file=self.config_dir / "master.yaml").settings
        return Master(settings, token=read_token(settings))

    @asynccontextmanager
    async def _agent(self) -> AsyncIterator[None]:
        flags = {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "disk_free_min": 0}
        settings = load(AgentConfig, environ={}, flags=flags, file=self.config_dir / "agent.yaml").settings
        settings, token = await join_cluster(settings, read_token(settings))
        agent = AgentService(settings, token=token, on_registered=(is_registered := asyncio.Event()).set)
        async with asyncio.TaskGroup() as group:
            group.create_task(agent.run())
            try:
                await asyncio.wait_for(is_registered.wait(), 60)
                yield
            finally:
                agent.request_stop()

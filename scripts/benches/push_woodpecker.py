"""Woodpecker as a contestant of `scripts/bench push`."""

from __future__ import annotations

import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path

import aiohttp

from benches.contestants import at_home
from benches.groups import Servers, free_ports, running
from benches.images import ENGINE
from benches.links import Network
from benches.logs_cluster import engine_socket
from benches.push_contestants import SLOTS, Contestant, Delivery, Pushed, image_commands, keep_command
from benches.push_project import INSTALL, MANIFESTS, PACKAGES, SCRIPTS, Project, command_of, inputs_of
from benches.push_site import Site
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD

CLONE_IMAGE = "woodpeckerci/plugin-git"


class PushedWoodpecker(Pushed):
    """One workflow with one clone. Steps have path filters, and volumes hold `node_modules` and the compiled packages.

    Woodpecker does not limit parallel steps, so they form `SLOTS` chains. It runs them in stages, each of which waits
    for its slowest step, so a stage has the same script of different packages. The scripts of a single package run side
    by side. The volumes are sound only on one agent, and only while no pull request changes the lock file.
    """

    def __init__(self, site: Site, project: Project, servers: Servers) -> None:
        super().__init__(site, project)
        self._servers = servers
        home = project.directory.parent
        self._ran, out = home / "ran", f"{home}/out:/out"
        volumes = [f"{home}/modules:/woodpecker/src/node_modules", f"{self._ran}:/ran", out]
        node = {"image": project.image, "volumes": volumes}
        steps = [{"name": "install", "commands": [INSTALL], "when": [{"path": MANIFESTS}], **node}]
        chains: list[list[dict[str, object]]] = [[] for _ in range(SLOTS)]
        for first, (offset, script) in product(range(0, len(PACKAGES), SLOTS), enumerate(SCRIPTS)):
            for number, package in enumerate(PACKAGES[first : first + SLOTS]):
                name, chain = f"{script}-{package}", chains[(number + offset) % SLOTS]
                commands = [command_of(script, package), f": >/ran/{name}"]
                if script == "build":
                    commands.append(f"if [ $CI_PIPELINE_EVENT = push ]; then {keep_command(package)}; fi")
                step = {"name": name, "commands": commands, "when": [{"path": inputs_of(package)}], **node}
                steps.append(step | {"depends_on": [{"name": "install", "optional": True}, *chain]})
                chain.append({"name": name, "optional": True})
        image = {
            "name": "image",
            "image": ENGINE,
            "volumes": [f"{engine_socket()}:/var/run/docker.sock", out],
            "commands": image_commands(self.image + ":${CI_COMMIT_SHA}"),
            "when": [{"event": "push"}],
            "depends_on": [step for chain in chains for step in chain],
        }
        workflow = {
            "when": [{"event": "push", "branch": "main"}, {"event": "pull_request"}],
            "workspace": {"base": "/woodpecker", "path": "src"},
            # The link to Gitea listens on loopback, which only the host's network has.
            "clone": [{"name": "clone", "image": CLONE_IMAGE, "network_mode": "host", "settings": {"lfs": False}}],
            "steps": [*steps, image],
        }
        project.write(".woodpecker/ci.yaml", workflow)

    async def wait_for(self, commit: str) -> Delivery:
        if self.pull_request and not await self.repository.git("diff", "--name-only", "origin/main", "--", "packages"):
            return Delivery(tag=commit, seconds=0, jobs=0)  # no step matches, so Woodpecker posts no status
        green_at, _ = await self.repository.until_green(commit)
        for marker in (markers := list(self._ran.iterdir())):
            marker.unlink()
        return Delivery(tag=commit, seconds=green_at - await self.site.receiver.time_of(commit), jobs=len(markers))

    def peak_memory_mib(self) -> dict[str, float]:
        return {"master": self._servers.memory_mib(0)[1], "agent": self._servers.memory_mib(1)[1]}


@asynccontextmanager
async def pushed_woodpecker(site: Site, project: Project) -> AsyncIterator[Contestant]:
    woodpecker = _WoodpeckerServers(project.directory.parent / "servers", site.network, site.provider.url)
    woodpecker.client = await site.gitea.add_application(f"{woodpecker.web.url}/authorize")
    contestant = PushedWoodpecker(site, project, woodpecker)
    repository_id = await contestant.repository.create()
    async with running(woodpecker):
        await woodpecker.activate(repository_id)
        yield contestant


class _WoodpeckerServers(Servers):
    """Node 0 is the server, and node 1 the agent. Webhooks and the agent reach the server through links."""

    name = "Woodpecker"

    def __init__(self, directory: Path, network: Network, gitea_url: str) -> None:
        super().__init__(directory, free_ports(2), nodes=2)
        self.web = network.link_to(self.ports[0])
        self._grpc = network.link_to(self.ports[1])
        self._gitea_url = gitea_url
        self._secret = secrets.token_hex()
        self.client = ("", "")

    def command(self, node: int) -> list[str]:
        return [("woodpecker-server", "woodpecker-agent")[node]]

    def environ(self) -> dict[str, str]:
        web, grpc = (f"127.0.0.1:{port}" for port in self.ports)
        settings = {"SERVER_ADDR": web, "GRPC_ADDR": grpc, "ADMIN": ADMINISTRATOR}
        settings |= {"HOST": self.web.url, "SERVER": self._grpc.address}
        settings |= {"GITEA": "true", "GITEA_URL": self._gitea_url, "PLUGINS_TRUSTED_CLONE": CLONE_IMAGE}
        settings |= {"GITEA_CLIENT": self.client[0], "GITEA_SECRET": self.client[1], "AGENT_SECRET": self._secret}
        settings |= {"DATABASE_DATASOURCE": f"{self.directory}/db", "AGENT_CONFIG_FILE": f"{self.directory}/agent"}
        settings |= {"BACKEND": "docker", "MAX_WORKFLOWS": str(SLOTS), "CONNECT_RETRY_COUNT": "60"}
        settings |= {"DISABLE_VERSION_CHECK": "true", "HEALTHCHECK": "false"}
        return at_home(self.directory) | {f"WOODPECKER_{key}": value for key, value in settings.items()}

    async def leads(self, node: int) -> bool:
        """Report the agent as the leader once it has registered, which is when it writes its file."""
        return node == 1 and (self.directory / "agent").exists()

    async def activate(self, repository_id: int) -> None:
        """Log in through Gitea as a browser does, then add the repository and trust it with volumes and networks."""
        url = self.web.url
        gitea = self._gitea_url
        async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True), raise_for_status=True) as browser:

            async def submit(page: str, action: str, **fields: str) -> None:
                hidden = re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', await (await browser.get(page)).text())
                await (await browser.post(action, data=dict(hidden) | fields)).read()

            await submit(f"{gitea}/user/login", f"{gitea}/user/login", user_name=ADMINISTRATOR, password=PASSWORD)
            await submit(f"{url}/authorize", f"{gitea}/login/oauth/grant", granted="true")
            config = await (await browser.get(f"{url}/web-config.js")).text()
            browser.headers["X-CSRF-TOKEN"] = re.findall(r'WOODPECKER_CSRF = "(.*?)"', config)[0]
            added = await (await browser.post(f"{url}/api/repos?forge_remote_id={repository_id}")).json()
            trusted = {"trusted": {"network": True, "volumes": True}}
            await (await browser.patch(f"{url}/api/repos/{added['id']}", json=trusted)).read()

"""The contestants of `scripts/bench push`: the bare commands, Pistage and Woodpecker, each with its own project."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

from benches.contestants import at_home
from benches.engine import docker, output_of
from benches.groups import TOKEN, Pistage, Servers, an_agent, free_ports, running
from benches.images import ENGINE, remove_layer_caches
from benches.load import ask, request
from benches.logs_cluster import engine_socket
from benches.push_project import PACKAGES, Project, commands_of, inputs_of
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, Gitea

CLONE_IMAGE = "woodpeckerci/plugin-git"
#: The number of packages that each contestant works on at once.
SLOTS = 2
_WAIT_S = 1_200.0


class WebhookReceiver:
    """Records when Gitea last delivered a webhook for each project. No CI system can start earlier."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.delivered_at: dict[str, float] = {}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.delivered_at[request.path.strip("/")] = time.time()
        return web.Response()


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """The servers that all contestants share. `token` belongs to Gitea's administrator."""

    gitea: Gitea
    token: str
    registry: str
    registry_home: Path
    receiver: WebhookReceiver


class Contestant(ABC):
    """Tests the changed packages of a project, and pushes an image with all packages."""

    def __init__(self, site: Site, project: Project) -> None:
        self.site, self.project, self.repository = site, project, f"{site.registry}/{project.name}"

    @abstractmethod
    async def deliver(self, changed: Sequence[str]) -> tuple[float, str]:
        """Deliver the working tree. Return the seconds until it was green, and the tag of its image."""


class Bare(Contestant):
    """The commands alone. Their containers are already running, and the sources are copied before the clock starts."""

    async def deliver(self, changed: Sequence[str]) -> tuple[float, str]:
        home, name, tag = self.project.directory.parent, self.project.name, secrets.token_hex(8)
        for job in (*changed, "image"):
            shutil.rmtree(home / "jobs" / job, ignore_errors=True)
            shutil.copytree(self.project.directory, home / "jobs" / job)
        slots = asyncio.Semaphore(SLOTS)

        async def test(package: str) -> None:
            script = "\n".join([f"cd /jobs/{package}", *commands_of(package), _keep(package)])
            async with slots:
                await output_of("docker", "exec", f"{name}-node", "sh", "-ec", script)

        started = time.perf_counter()
        await asyncio.gather(*map(test, changed))
        script = "\n".join(["cd /jobs/image", *_build(f"{self.repository}:{tag}")])
        await output_of("docker", "exec", f"{name}-docker", "sh", "-ec", script)
        return time.perf_counter() - started, tag


class Pushed(Contestant):
    """A CI system, timed from the start of `git push` until Gitea has a successful status for the commit."""

    async def create_repository(self) -> int:
        """Create the repository with an empty commit, and return its id."""
        self.path = f"{ADMINISTRATOR}/{self.project.name}"
        made = await self.site.gitea.call("POST", "/user/repos", {"name": self.project.name, "default_branch": "main"})
        await self._git("init", "--initial-branch=main")
        await self._git("remote", "add", "origin", made["clone_url"].replace("//", f"//{self.site.token}@"))
        await self._git("commit", "--allow-empty", "--message=Start")
        await self._git("push", "--quiet", "origin", "main")
        while (await self._get(f"/repos/{self.path}"))["empty"]:
            await asyncio.sleep(0.1)
        hook = {"url": f"{self.site.receiver.url}/{self.project.name}", "content_type": "json"}
        await self.site.gitea.call(
            "POST", f"/repos/{self.path}/hooks", {"type": "gitea", "active": True, "config": hook}
        )
        return int(made["id"])

    async def deliver(self, changed: Sequence[str]) -> tuple[float, str]:
        await self._git("add", "--all")
        await self._git("commit", f"--message=Change {', '.join(changed)}")
        commit = await self._git("rev-parse", "HEAD")
        self.began_at = time.time()
        await self._git("push", "--quiet", "origin", "main")
        self.pushed_at = time.time()
        async with asyncio.timeout(_WAIT_S):
            statuses = await self._until_green(commit)
        self.green_at = time.time()
        if (count := await self.count_jobs(statuses)) != len(changed) + 1:
            raise SystemExit(f"expected a job for each of {', '.join(changed)} and for the image, but {count} ran")
        return self.green_at - self.began_at, commit

    @abstractmethod
    async def count_jobs(self, statuses: list[Any]) -> int:
        """Return the number of jobs that ran for the last push, whose commit has these statuses."""

    async def _until_green(self, commit: str) -> list[Any]:
        """Poll Gitea. That takes CPU time from the jobs, so polls are rare until the registry has the image."""
        tags = self.site.registry_home / "docker/registry/v2/repositories" / self.project.name / "_manifests/tags"
        while True:
            for _ in range(100):
                await asyncio.sleep(0.02)
                if is_pushed := (tags / commit).exists():
                    break
            status = await self._get(f"/repos/{self.path}/commits/{commit}/status")
            if status["state"] in {"failure", "error"}:
                raise SystemExit("\n".join(f"{one['context']}: {one['description']}" for one in status["statuses"]))
            if is_pushed and status["state"] == "success":
                return list(status["statuses"])

    async def _get(self, path: str) -> Any:
        # With a password instead of a token, Gitea would compute a slow hash for each request.
        return json.loads(await ask(self.site.gitea.url, request("GET", f"/api/v1{path}", token=self.site.token), 60))

    async def _git(self, *words: str) -> str:
        user = ("-c", "user.name=Bench", "-c", "user.email=bench@example.org")
        return await output_of("git", "-C", str(self.project.directory), *user, *words)


class PushedPistage(Pushed):
    """A matrix with a cache and `reuse`, and a `build` step. `run` and `jobs` describe the last push."""

    def __init__(self, site: Site, project: Project, master: Pistage) -> None:
        super().__init__(site, project)
        self._master, name = master, "{{ .matrix.name }}"
        install, *others = commands_of("$PISTAGE_MATRIX_NAME")
        cache = {"paths": ["~/.npm/_cacache"], "key": "npm", "files": ["package-lock.json"]}
        packages = {
            "image": project.image,
            "matrix": {"name": PACKAGES},
            "reuse": {"paths": inputs_of(name)},
            "artifacts": {"dist": f"packages/{name}/dist/"},
            "steps": [{"run": install, "cache": cache}, *({"run": command} for command in others)],
        }
        build = {"tags": self.repository + ":{{ .git.commit }}", "push": True}
        # As by default, FROM gets the registry's compressed layers instead of the agent's copy.
        image = {"needs": "packages", "files": {"out/": "packages.dist"}, "build": build, "pull": "always"}
        project.write(".pistage/ci.yaml", {"name": "CI", "on": "push", "tasks": {"packages": packages, "image": image}})

    async def count_jobs(self, statuses: list[Any]) -> int:
        path = f"/api/v1/runs/{statuses[0]['target_url'].rpartition('/')[2]}"
        self.run = json.loads(await ask(self._master.urls[0], request("GET", path, token=TOKEN), 60))
        self.jobs = [one for one in self.run["tasks"] if one["attempts"] and not (one["reuse"] or {}).get("is_hit")]
        return len(self.jobs)


class PushedWoodpecker(Pushed):
    """A workflow with a path filter for each package. Volumes hold npm's cache and the compiled packages."""

    def __init__(self, site: Site, project: Project) -> None:
        super().__init__(site, project)
        home = project.directory.parent
        out = f"{home}/out:/out"
        for name in PACKAGES:
            step = {"image": project.image, "commands": [*commands_of(name), _keep(name)]}
            self._write(name, step | {"volumes": [f"{home}/npm:/root/.npm", out]}, {"path": inputs_of(name)}, [])
        step = {"image": ENGINE, "commands": _build(self.repository + ":${CI_COMMIT_SHA}")}
        self._write("image", step | {"volumes": [f"{engine_socket()}:/var/run/docker.sock", out]}, {}, PACKAGES)

    async def count_jobs(self, statuses: list[Any]) -> int:
        return len(statuses)

    def _write(self, name: str, step: dict[str, Any], when: dict[str, Any], needs: Sequence[str]) -> None:
        # Gitea listens on loopback, which only the host's network has.
        clone = {"name": "clone", "image": CLONE_IMAGE, "network_mode": "host", "settings": {"lfs": False}}
        workflow = {"when": [{"event": "push"} | when], "clone": [clone], "steps": [{"name": name} | step]}
        workflow |= {"depends_on": [{"name": one, "optional": True} for one in needs]} if needs else {}
        self.project.write(f".woodpecker/{name}.yaml", workflow)


@asynccontextmanager
async def bare_commands(site: Site, project: Project) -> AsyncIterator[Contestant]:
    home = project.directory.parent
    start = ("run", "--detach", "--pull=never", "--entrypoint=sleep", f"-v={home}/jobs:/jobs", f"-v={home}/out:/out")
    socket = f"-v={engine_socket()}:/var/run/docker.sock"
    async with AsyncExitStack() as stack:
        for name, *words in (("node", f"-v={home}/npm:/root/.npm", project.image), ("docker", socket, ENGINE)):
            await docker(*start, f"--name={project.name}-{name}", *words, "1d")
            stack.push_async_callback(docker, "rm", "--force", "--volumes", f"{project.name}-{name}")
        yield Bare(site, project)


@asynccontextmanager
async def pushed_pistage(site: Site, project: Project) -> AsyncIterator[Contestant]:
    home = project.directory.parent
    make_key_file(home / "key")
    (home / "token").write_text(site.token)
    master = Pistage(home / "master", free_ports(1), nodes=1, cluster_key=home / "key")
    how = ("--runtime", "docker", "--pull", "missing", "--allow-build")  # the others do not resolve tags either
    try:
        async with running(master), an_agent(master, home / "agent", how, slots=SLOTS):
            await (contestant := PushedPistage(site, project, master)).create_repository()
            environ = master.environ() | {"PISTAGE_SERVER": master.urls[0]}
            forge = ("forge", "add", "git", "--gitea", site.gitea.url, "--token-file", str(home / "token"))
            for words in (forge, ("repo", "add", f"git/{contestant.path}")):
                await output_of(*master.program, *words, env=environ)
            yield contestant
    finally:
        await remove_layer_caches(home / "agent")


@asynccontextmanager
async def pushed_woodpecker(site: Site, project: Project) -> AsyncIterator[Contestant]:
    woodpecker = _WoodpeckerServers(project.directory.parent / "servers", site.gitea.url)
    woodpecker.client = await site.gitea.add_application(f"{woodpecker.urls[0]}/authorize")
    repository_id = await (contestant := PushedWoodpecker(site, project)).create_repository()
    async with running(woodpecker):
        await woodpecker.activate(repository_id)
        yield contestant


class _WoodpeckerServers(Servers):
    """Node 0 is the server, and node 1 the agent."""

    name = "Woodpecker"

    def __init__(self, directory: Path, gitea_url: str) -> None:
        super().__init__(directory, free_ports(2), nodes=2)
        self._gitea_url, self._secret, self.client = gitea_url, secrets.token_hex(), ("", "")

    def command(self, node: int) -> list[str]:
        return [("woodpecker-server", "woodpecker-agent")[node]]

    def environ(self) -> dict[str, str]:
        web, grpc = (f"127.0.0.1:{port}" for port in self.ports)
        settings = {"HOST": self.urls[0], "SERVER_ADDR": web, "GRPC_ADDR": grpc, "SERVER": grpc, "ADMIN": ADMINISTRATOR}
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
        url, gitea = self.urls[0], self._gitea_url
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


def _keep(package: str) -> str:
    return f"rm -rf /out/{package} && cp -r packages/{package}/dist /out/{package}"


def _build(tag: str) -> list[str]:
    return ["cp -r /out out", f"docker buildx build --push --tag {tag} ."]

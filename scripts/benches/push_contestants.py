"""What the contestants of `scripts/bench push` share, and their baseline: the bare commands."""

from __future__ import annotations

import asyncio
import secrets
import sqlite3
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from aiohttp import web

from benches.engine import docker, output_of
from benches.images import ENGINE
from benches.logs_cluster import engine_socket
from benches.push_project import INSTALL, SCRIPTS, Project, command_of
from tests.support.gitea.server import ADMINISTRATOR, Gitea

#: The number of scripts that each contestant runs at once.
SLOTS = 2
_WAIT_S = 1_200.0
_POLL_S = 0.02
_STATUSES = "SELECT context, state, target_url, description FROM commit_status WHERE sha = ? ORDER BY id"


class WebhookReceiver:
    """Records when Gitea announced each commit of `main` or of a pull request."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._delivered_at: dict[str, float] = {}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        now, event = time.time(), await request.json()
        if "pull_request" in event:
            self._delivered_at.setdefault(event["pull_request"]["head"]["sha"], now)
        elif event.get("ref") == "refs/heads/main":
            self._delivered_at.setdefault(event["after"], now)
        return web.Response()

    async def time_of(self, commit: str) -> float:
        async with asyncio.timeout(_WAIT_S):
            while commit not in self._delivered_at:
                await asyncio.sleep(_POLL_S)
        return self._delivered_at[commit]


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """The servers that all contestants share. `token` belongs to Gitea's administrator."""

    gitea: Gitea
    gitea_database: sqlite3.Connection
    token: str
    registry: str
    receiver: WebhookReceiver


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """One green commit. `jobs` counts the package scripts that ran, and `parts` divides the seconds."""

    tag: str
    seconds: float
    jobs: int
    parts: dict[str, float] = field(default_factory=dict)


class Contestant(ABC):
    """Compiles and tests the changed packages of a project, and pushes an image with all packages."""

    def __init__(self, site: Site, project: Project) -> None:
        self.site, self.project, self.repository = site, project, f"{site.registry}/{project.name}"

    @abstractmethod
    async def deliver(self, changed: Sequence[str]) -> Delivery:
        """Deliver the working tree, in which these packages have changed."""


class Bare(Contestant):
    """The commands alone, in containers that are already running. They share one working tree, and install once."""

    async def deliver(self, changed: Sequence[str]) -> Delivery:
        slots, tag = asyncio.Semaphore(SLOTS), secrets.token_hex(8)

        async def run(container: str, commands: list[str]) -> None:
            async with slots:
                await output_of("docker", "exec", f"{self.project.name}-{container}", "sh", "-ec", "\n".join(commands))

        jobs = [[command_of("build", package), keep_command(package)] for package in changed]
        jobs += [[command_of("test", package)] for package in changed]
        started = time.perf_counter()
        if not (self.project.directory / "node_modules").exists():
            await run("node", [INSTALL])
        await asyncio.gather(*(run("node", commands) for commands in jobs))
        await run("docker", image_commands(f"{self.repository}:{tag}"))
        return Delivery(tag=tag, seconds=time.perf_counter() - started, jobs=len(jobs))


class Pushed(Contestant):
    """A CI system, timed from Gitea's webhook until Gitea has a successful status for the commit."""

    #: The API path of the open pull request.
    pull_request: str | None = None

    async def create_repository(self) -> int:
        """Create the repository with an empty commit, and return its id."""
        self.path = f"{ADMINISTRATOR}/{self.project.name}"
        made = await self.site.gitea.call("POST", "/user/repos", {"name": self.project.name, "default_branch": "main"})
        await self.git("init", "--initial-branch=main")
        await self.git("remote", "add", "origin", made["clone_url"].replace("//", f"//{self.site.token}@"))
        await self.git("commit", "--allow-empty", "--message=Start")
        await self.git("push", "--quiet", "origin", "main")
        while (await self.site.gitea.call("GET", f"/repos/{self.path}"))["empty"]:
            await asyncio.sleep(0.1)
        hook = {"url": self.site.receiver.url, "content_type": "json"}
        await self.site.gitea.call(
            "POST",
            f"/repos/{self.path}/hooks",
            {"type": "gitea", "active": True, "config": hook, "events": ["push", "pull_request"]},
        )
        return int(made["id"])

    async def deliver(self, changed: Sequence[str]) -> Delivery:
        return await self.wait_for(await self._push())

    async def propose(self, changed: Sequence[str]) -> Delivery:
        """Push the working tree to the open pull request, or to a new one. A pull request builds no image."""
        if self.pull_request:
            commit = await self._push()
        else:
            await self.git("switch", "--create", branch := f"change-{secrets.token_hex(4)}")
            commit, pulls = await self._push(), f"/repos/{self.path}/pulls"
            made = await self.site.gitea.call("POST", pulls, {"title": branch, "head": branch, "base": "main"})
            self.pull_request = f"{pulls}/{made['number']}"
        await self.site.receiver.time_of(commit)
        if (delivery := await self.wait_for(commit)).jobs < len(SCRIPTS) * len(changed):
            raise SystemExit(f"expected the scripts of {', '.join(changed)} to run, but only {delivery.jobs} ran")
        return delivery

    async def merge(self) -> Delivery:
        """Squash the open pull request into `main`."""
        assert self.pull_request
        async with asyncio.timeout(_WAIT_S):
            while not (await self.site.gitea.call("GET", self.pull_request))["mergeable"]:
                await asyncio.sleep(0.2)
        await self.git("switch", "main")
        await self.site.gitea.call("POST", f"{self.pull_request}/merge", {"Do": "squash"})
        self.pull_request = None
        await self.git("pull", "--ff-only", "origin", "main")
        return await self.wait_for(await self.git("rev-parse", "HEAD"))

    @abstractmethod
    async def wait_for(self, commit: str) -> Delivery:
        """Wait until a pushed commit is green."""

    async def until_green(self, commit: str) -> tuple[float, str]:
        """Return when the commit became green, and its run's URL. Polling the API would take CPU from the jobs."""
        async with asyncio.timeout(_WAIT_S):
            while True:
                latest = list({row[0]: row for row in self.site.gitea_database.execute(_STATUSES, (commit,))}.values())
                if (states := {row[1] for row in latest}) == {"success"}:
                    return time.time(), latest[0][2]
                if states & {"failure", "error"}:
                    raise SystemExit(f"expected {commit} to pass, got {latest}")
                await asyncio.sleep(_POLL_S)

    async def git(self, *words: str) -> str:
        user = ("-c", "user.name=Bench", "-c", "user.email=bench@example.org")
        return await output_of("git", "-C", str(self.project.directory), *user, *words)

    async def _push(self) -> str:
        await self.git("add", "--all")
        await self.git("commit", "--message=Change")
        await self.git("push", "--quiet", "origin", "HEAD")
        return await self.git("rev-parse", "HEAD")


@asynccontextmanager
async def bare_commands(site: Site, project: Project) -> AsyncIterator[Contestant]:
    home = project.directory.parent
    start = (
        "run",
        "--detach",
        "--pull=never",
        "--entrypoint=sleep",
        f"-v={project.directory}:/tree",
        "-w=/tree",
        f"-v={home}/out:/out",
    )
    socket = f"-v={engine_socket()}:/var/run/docker.sock"
    async with AsyncExitStack() as stack:
        for name, *words in (("node", project.image), ("docker", socket, ENGINE)):
            await docker(*start, f"--name={project.name}-{name}", *words, "1d")
            stack.push_async_callback(docker, "rm", "--force", "--volumes", f"{project.name}-{name}")
        yield Bare(site, project)


def keep_command(package: str) -> str:
    return f"rm -rf /out/{package} && cp -r packages/{package}/dist /out/{package}"


def image_commands(tag: str) -> list[str]:
    return ["cp -r /out .", f"BUILDX_GIT_INFO=false docker buildx build --provenance=false --push --tag {tag} ."]

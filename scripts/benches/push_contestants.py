"""What the contestants of `scripts/bench push` share, and their baseline: the bare commands."""

from __future__ import annotations

import asyncio
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from benches.engine import docker, output_of
from benches.images import ENGINE
from benches.logs_cluster import engine_socket
from benches.push_project import INSTALL, SCRIPTS, Project, command_of
from benches.push_site import WAIT_S, Repository, Site

#: The number of scripts that each contestant runs at once.
SLOTS = 2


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
        self.site = site
        self.project = project
        self.image = f"{site.registry.address}/{project.name}"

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
        await run("docker", image_commands(f"{self.image}:{tag}"))
        return Delivery(tag=tag, seconds=time.perf_counter() - started, jobs=len(jobs))


class Pushed(Contestant):
    """A CI system, timed from Gitea's webhook until Gitea has a successful status for the commit."""

    #: The API path of the open pull request.
    pull_request: str | None = None

    def __init__(self, site: Site, project: Project) -> None:
        super().__init__(site, project)
        self.repository = Repository(site, project.directory, project.name)

    async def deliver(self, changed: Sequence[str]) -> Delivery:
        await self.until_quiet()
        return await self.wait_for(await self.repository.push())

    async def propose(self, changed: Sequence[str]) -> Delivery:
        """Push the working tree to the open pull request, or to a new one. A pull request builds no image."""
        await self.until_quiet()
        if self.pull_request:
            commit = await self.repository.push()
        else:
            await self.repository.git("switch", "--create", branch := f"change-{secrets.token_hex(4)}")
            commit = await self.repository.push()
            pulls = f"/repos/{self.repository.path}/pulls"
            made = await self.site.gitea.call("POST", pulls, {"title": branch, "head": branch, "base": "main"})
            self.pull_request = f"{pulls}/{made['number']}"
        await self.site.receiver.time_of(commit)
        if (delivery := await self.wait_for(commit)).jobs < len(SCRIPTS) * len(changed):
            raise SystemExit(f"expected the scripts of {', '.join(changed)} to run, but only {delivery.jobs} ran")
        return delivery

    async def merge(self) -> Delivery:
        """Squash the open pull request into `main`."""
        assert self.pull_request
        await self.until_quiet()
        async with asyncio.timeout(WAIT_S):
            while not (await self.site.gitea.call("GET", self.pull_request))["mergeable"]:
                await asyncio.sleep(0.2)
        await self.repository.git("switch", "main")
        await self.site.gitea.call("POST", f"{self.pull_request}/merge", {"Do": "squash"})
        self.pull_request = None
        await self.repository.git("pull", "--ff-only", "origin", "main")
        return await self.wait_for(await self.repository.git("rev-parse", "HEAD"))

    async def until_quiet(self) -> None:
        """Wait until only a webhook can tell the contestant of the next push."""

    @abstractmethod
    async def wait_for(self, commit: str) -> Delivery:
        """Wait until a pushed commit is green."""

    @abstractmethod
    def peak_memory_mib(self) -> dict[str, float]:
        """Return the most resident memory that the master and the agent have had, without their child processes."""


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

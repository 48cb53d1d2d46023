"""Helpers for task reuse tests: a real agent with an in-process master, and finished runs that report their reused
tasks.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from pistage.agent.service import AgentService
from pistage.config.services import AgentConfig
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.master.repositories.forges.interface import ForgeCredentials
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.git.watched import Watched, a_watched
from tests.support.master.fakes import TOKEN, Api, a_master


@dataclass
class Ended:
    """A run that has ended."""

    api: Api
    shown: dict[str, Any]

    @property
    def path(self) -> str:
        return f"/api/v1/runs/{self.shown['id']}"

    @property
    def tasks(self) -> dict[str, Any]:
        return {task["name"]: task for task in self.shown["tasks"]}

    @property
    def hits(self) -> list[str]:
        return sorted(name for name, task in self.tasks.items() if task["reuse"] and task["reuse"]["is_hit"])

    def miss(self, task: str = "main") -> str:
        """Assert that the task was not reused, and return the reason."""
        reuse = self.tasks[task]["reuse"]
        assert not reuse["is_hit"], self.tasks[task]["reason"]
        return str(reuse["reason"])

    async def get(self, below: str) -> Any:
        status, said = await self.api.call("GET", f"{self.path}/{below}")
        assert status == 200, said
        return said

    async def file(self, name: str) -> str:
        async with self.api.session.get(f"{self.api.url}{self.path}/artifacts/{name}") as answer:
            assert answer.status == 200
            return (await answer.read()).decode()

    async def retry(self, **body: object) -> Ended:
        return await started(self.api, f"{self.path}/retry", body)


async def started(api: Api, path: str, body: Mapping[str, object]) -> Ended:
    status, run = await api.call("POST", path, json=body)
    assert status == 201, run
    return Ended(api, await api.ended(run["id"]))


async def run(api: Api, text: str, **more: object) -> Ended:
    return await started(api, "/api/v1/runs", {"definition": text, **more})


async def put(api: Api, path: str, **body: object) -> None:
    status, said = await api.call("PUT", f"/api/v1/{path}", json=body)
    assert status < 300, said


async def results(api: Api) -> list[tuple[str, str | None]]:
    """Return the task and ref of each stored result."""
    _, page = await api.call("GET", "/api/v1/caches")
    return [(one["key"], one["ref"]) for one in page["items"] if one["is_result"]]


@asynccontextmanager
async def a_real_agent(urls: Sequence[str], directory: Path, **settings: object) -> AsyncIterator[AgentService]:
    """Start a real in-process agent, by default with the `host` runtime."""
    usual = {"runtime": "host", "allow_host_runtime": True, "ignore_images": "runtime" not in settings, "slots": 4}
    config = AgentConfig.model_validate({"data_dir": directory / "agent", "masters": urls} | usual | settings)
    agent = AgentService(config, token=TOKEN)
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.run())
        try:
            yield agent
        finally:
            agent.request_stop()


@asynccontextmanager
async def a_cluster(directory: Path) -> AsyncIterator[Api]:
    make_key_file(key := directory / "key")
    async with a_master(directory / "master", cluster_key_file=key) as api, a_real_agent([api.url], directory):
        yield api


@dataclass
class Site:
    """A watched repository whose runs execute on a real agent."""

    watched: Watched

    async def push(self, files: Mapping[str, str | None] | None = None) -> Ended:
        self.watched.tree.commit(files)
        return await self.look()

    async def look(self) -> Ended:
        """Poll, and return the single run that the last change started, once it finishes."""
        assert len([plan for plan in await self.watched.look() if plan.git]) == 1
        ((run_id,),) = await self.watched.rows("SELECT id FROM run ORDER BY rowid DESC LIMIT 1")
        return Ended(self.watched.api, await self.watched.api.ended(run_id))

    async def push_from_fork(self, number: int, files: Mapping[str, str | None] | None = None) -> Ended:
        """Open a fork's pull request on top of `main`, and approve its run."""
        tree, api = self.watched.tree, self.watched.api
        tree.git("switch", "--detach", "main")
        tree.git("update-ref", f"refs/pull/{number}/head", commit := tree.commit(files))
        self.watched.forge.open(number, "topic", commit, is_fork=True)
        assert len(await self.watched.look()) == 1
        ((run_id,),) = await self.watched.rows("SELECT id FROM run ORDER BY rowid DESC LIMIT 1")
        await approve(api, run_id)
        tree.git("switch", "--ignore-other-worktrees", "main")
        return Ended(api, await api.ended(run_id))


async def approve(api: Api, run_id: str) -> None:
    await until(lambda: api.run(run_id), 60, is_there=lambda shown: shown["awaits_approval"])
    status, said = await api.call("POST", f"/api/v1/runs/{run_id}/approve", json={"task": "approval"})
    assert status < 300, said


def forge_of(watched: Watched) -> Any:
    """Return a replacement for `Remotes.load_forge`, because the fake provider has no credentials."""

    async def load(project: str, name: str) -> Any:
        api = SimpleNamespace(repository=lambda path: watched.forge)
        settings = Forge(kind=ForgeKind.GITEA, url=watched.server.url)
        return SimpleNamespace(settings=settings, api=api, credentials=ForgeCredentials(token="unused"))

    return load


@asynccontextmanager
async def a_site(directory: Path, text: str, **settings: object) -> AsyncIterator[Site]:
    make_key_file(key := directory / "key")
    async with (
        a_watched(directory, text, cluster_key_file=key) as watched,
        a_real_agent([watched.api.url], directory, **settings),
    ):
        watched.api.master.context.remotes.load_forge = forge_of(watched)
        yield Site(watched)

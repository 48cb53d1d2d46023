"""Records the containers, execs, networks and volumes that a Docker engine creates, from its own event stream."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.e2e.processes import until
from tests.support.live_files import contents_in


class Watch:
    """Follows the engine's events, and inspects each object as soon as it is created.

    Events may arrive after a run has finished, so wait for the expected ones. Other tests may share the engine, so only
    objects of the agents under `directory` count as leftovers.
    """

    def __init__(self, http: aiohttp.ClientSession, directory: Path) -> None:
        self._http, self._directory = http, directory
        self.containers: dict[str, dict[str, Any]] = {}
        self._networks: dict[str, dict[str, Any]] = {}
        self._volumes: dict[str, dict[str, Any]] = {}
        self._execs: dict[str, list[str]] = {}
        self._strangers: set[str] = set()  # agents of other tests

    def containers_of(self, run_id: str) -> list[dict[str, Any]]:
        return [one for one in self.containers.values() if one["Config"]["Labels"].get("pistage.run") == run_id]

    def networks_of(self, run_id: str) -> list[dict[str, Any]]:
        return [one for one in self._networks.values() if (one["Labels"] or {}).get("pistage.run") == run_id]

    def volumes_of(self, run_id: str) -> list[dict[str, Any]]:
        """Return a run's volumes once each, although the engine repeats the create event for an existing volume."""
        return [one for one in self._volumes.values() if (one["Labels"] or {}).get("pistage.run") == run_id]

    def execs_of(self, container: dict[str, Any]) -> list[str]:
        """Return the command line of each exec in the container, in order."""
        return self._execs.get(container["Id"], [])

    async def get(self, path: str) -> Any:
        async with self._http.get(f"http://localhost{path}") as response:
            return await response.json() if response.status == 200 else None

    async def leftovers(self) -> set[str]:
        """Return the remaining containers, networks and volumes that the agents created for runs."""
        agents = self._agents()
        query = json.dumps({"label": ["pistage.run"]})
        containers = await self.get(f"/containers/json?all=1&filters={query}")
        networks = await self.get(f"/networks?filters={query}")
        volumes = (await self.get(f"/volumes?filters={query}"))["Volumes"] or []
        found = [(each, each["Id"]) for each in [*containers, *networks]] + [(each, each["Name"]) for each in volumes]
        return {name for each, name in found if each["Labels"].get("pistage.agent") in agents}

    async def until_clean(self) -> None:
        """Wait until nothing is left. Agents clean up just after a run finishes."""

        async def is_clean() -> bool:
            return not await self.leftovers()

        await until(is_clean)

    async def follow(self, ready: asyncio.Event) -> None:
        async with (
            self._http.get("http://localhost/events", timeout=aiohttp.ClientTimeout(total=None)) as events,
            asyncio.TaskGroup() as looks,
        ):
            ready.set()
            async for line in events.content:  # inspect concurrently, because a container may disappear soon
                looks.create_task(self._take(json.loads(line)))

    def _is_of_others(self, agent: str) -> bool:
        """Return whether the agent belongs to another test, so that its containers do not delay our inspections."""
        if agent not in self._strangers and agent not in self._agents():
            self._strangers.add(agent)
        return agent in self._strangers

    def _agents(self) -> set[str]:
        return {content.decode("ascii").strip() for _, content in contents_in(self._directory, "id")}

    async def _take(self, event: dict[str, Any]) -> None:
        action, actor = event["Action"], event["Actor"]
        if event["Type"] == "container" and self._is_of_others(actor["Attributes"].get("pistage.agent", "")):
            return
        match event["Type"], action.split(":")[0]:
            case "container", "create" | "start":
                if inspected := await self.get(f"/containers/{actor['ID']}/json"):
                    self.containers[actor["ID"]] = inspected
            case "container", "exec_create":
                self._execs.setdefault(actor["ID"], []).append(action)
            case "network", "create":
                if inspected := await self.get(f"/networks/{actor['ID']}"):
                    self._networks[inspected["Id"]] = inspected
            case "volume", "create":
                if inspected := await self.get(f"/volumes/{actor['ID']}"):
                    self._volumes[inspected["Name"]] = inspected


@asynccontextmanager
async def watching(engine: Any) -> AsyncIterator[Watch]:
    connector = aiohttp.UnixConnector(engine.socket, limit=0)
    async with aiohttp.ClientSession(connector=connector) as http, asyncio.TaskGroup() as group:
        watch = Watch(http, engine.directory)
        ready = asyncio.Event()
        following = group.create_task(watch.follow(ready))
        async with asyncio.timeout(60):
            await ready.wait()
        try:
            yield watch
        finally:
            following.cancel()


@dataclass(frozen=True, slots=True)
class Engine:
    """A running Docker-compatible engine that tests share. This test's agents are under `directory`."""

    socket: str
    directory: Path

    async def leftovers(self) -> set[str]:
        """Return the remaining containers, networks and volumes that these agents created for runs."""
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(self.socket)) as http:
            return await Watch(http, self.directory).leftovers()

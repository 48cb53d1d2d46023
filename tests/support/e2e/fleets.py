"""Master and agent processes on a possibly shared Docker engine, and a client that records the engine's events."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import tarfile
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.e2e.masters import Asking, Masters, asking
from tests.support.e2e.processes import until
from tests.support.master.fakes import Api

_END_S = 60.0


class Fleet(Masters):
    """A cluster of masters, with named agents that know all of them."""

    def __init__(self, directory: Path, masters: int = 1) -> None:
        super().__init__(directory, masters)
        self.agents: dict[str, tuple[str, tuple[str, ...]]] = {}
        self.cluster_id = ""

    def start_agent(self, *flags: str, name: str = "agent", runtime: str = "host") -> None:
        """Start an agent. `again` restarts it with the same flags."""
        self.agents[name] = (runtime, flags)
        allowed = ("--allow-host-runtime", "--ignore-images") if runtime == "host" else ()
        urls = ",".join(self.urls.values())
        self._start(
            name, "serve", "--role", "agent", "--name", name, "--masters", urls, "--runtime", runtime, *allowed, *flags
        )

    def again(self, name: str) -> None:
        runtime, flags = self.agents[name]
        self.start_agent(*flags, name=name, runtime=runtime)

    def agent_id(self, name: str) -> str:
        return (self.data(name) / "id").read_text(encoding="ascii").strip()

    def stop_all(self) -> None:
        """Stop all processes, agents first so that they stop their steps."""
        ending = {name: self.running.pop(name) for name in self.agents if name in self.running}
        for process in ending.values():
            process.send_signal(signal.SIGTERM)
        for process in ending.values():
            try:
                process.wait(_END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        super().stop_all()


@asynccontextmanager
async def a_fleet(
    directory: Path, *, masters: int = 1, master_flags: Sequence[str] = (), socket: str = ""
) -> AsyncIterator[tuple[Fleet, Api]]:
    """Yield masters with a leader and no agents, and an API client for the first master.

    Whatever this cluster leaves in the engine at `socket` after a failed test is removed.
    """
    fleet = Fleet(directory, masters)
    try:
        for name in fleet.founders:
            fleet.serve(name, *master_flags)
        async with asking(fleet) as ask:
            fleet.cluster_id = await _founded(ask)
            try:
                yield fleet, Api(ask.session, fleet.urls[fleet.founders[0]])
            except BaseException:
                for name in fleet.agents:
                    print(f"--- {name}\n{fleet.log_of(name)[-4000:]}")
                raise
    finally:
        fleet.stop_all()
        if socket:
            await _remove_leftovers(socket, f"pistage.cluster={fleet.cluster_id}")


async def _founded(ask: Asking) -> str:
    """Wait until the cluster exists, and return its id."""

    async def founded() -> str | None:
        status = await ask.cluster(await ask.leader())
        return status and status["cluster_id"]

    return str(await until(founded))


async def _remove_leftovers(socket: str, label: str) -> None:
    async with the_engine(socket) as engine:
        for one in await engine.containers(label):
            await engine.call("DELETE", f"/containers/{one['Id']}?force=1")
        for kind, key in (("networks", "Id"), ("volumes", "Name")):
            found = await engine.call("GET", f"/{kind}?filters={json.dumps({'label': [label]})}") or []
            for one in (found["Volumes"] or []) if kind == "volumes" else found:
                await engine.call("DELETE", f"/{kind}/{one[key]}")


async def connected(api: Api, *names: str) -> None:
    """Wait until these agents are connected."""

    async def are_there() -> bool:
        return set(names) <= {item["name"] for item in await agents_of(api) if item["is_connected"]}

    await until(are_there)


async def agents_of(api: Api) -> list[dict[str, Any]]:
    status, found = await api.call("GET", "/api/v1/agents")
    return list(found["items"]) if status == 200 else []


async def submit_batch(api: Api, definition: dict[str, Any], parameters: Iterable[dict[str, Any]]) -> list[str]:
    """Submit one run per parameter set in a single request, and return their ids."""
    body = {"definition": json.dumps(definition), "runs": [{"with": one} for one in parameters]}
    status, made = await api.call("POST", "/api/v1/runs/batch", json=body)
    assert status == 201, made
    return [run["id"] for run in made["items"]]


async def all_ended(api: Api, run_ids: Sequence[str], timeout_s: float = 400.0) -> list[dict[str, Any]]:
    """Wait until all runs have finished, and return them in order."""
    ended: dict[str, dict[str, Any]] = {}

    async def are_over() -> bool:
        for run_id in run_ids:
            if run_id not in ended:
                run = await api.run(run_id)
                if not run["finished_at"]:
                    return False
                ended[run_id] = run
        return True

    try:
        await until(are_over, timeout_s)
    except TimeoutError:
        waiting = next(run_id for run_id in run_ids if run_id not in ended)
        raise AssertionError(f"{len(ended)} of {len(run_ids)} ended; not {await api.run(waiting)}") from None
    return [ended[run_id] for run_id in run_ids]


def attempts_of(run: dict[str, Any]) -> list[dict[str, Any]]:
    return [attempt for task in run["tasks"] for attempt in task["attempts"]]


class EngineClient:
    """A Docker API client. `events` has the container events since it was opened, oldest first."""

    def __init__(self, http: aiohttp.ClientSession) -> None:
        self._http = http
        self.events: list[dict[str, Any]] = []

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        """Return the JSON response, or None for an error or an empty response."""
        async with self._http.request(method, f"http://localhost{path}", json=body) as response:
            return await response.json() if response.status < 300 and "json" in response.content_type else None

    async def touch(self, container: str, path: str) -> None:
        """Create an empty file in a container."""
        archive = BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(tarfile.TarInfo(path.lstrip("/")))
        url = f"http://localhost/containers/{container}/archive?path=/"
        async with self._http.put(url, data=archive.getvalue()) as response:
            assert response.status == 200, await response.text()

    async def containers(self, *labels: str) -> list[dict[str, Any]]:
        """Return all containers with these labels, including stopped ones."""
        return list(await self.call("GET", f"/containers/json?all=1&filters={json.dumps({'label': labels})}") or [])

    def happened(self, action: str, label: str, value: str) -> list[str]:
        """Return the container name of each `action` event with this label."""
        own = [one["Actor"]["Attributes"] for one in self.events if one["Action"] == action]
        return [one["name"] for one in own if one.get(label) == value]

    def time_of(self, action: str, label: str, value: str) -> int:
        """Return the time, in nanoseconds, of the single `action` event with this label."""
        own = [one for one in self.events if one["Action"] == action]
        (found,) = [one for one in own if one["Actor"]["Attributes"].get(label) == value]
        return int(found["timeNano"])

    async def follow(self, ready: asyncio.Event) -> None:
        path = f"http://localhost/events?filters={json.dumps({'type': ['container']})}"
        async with self._http.get(path, timeout=aiohttp.ClientTimeout(total=None)) as events:
            ready.set()
            async for line in events.content:
                self.events.append(json.loads(line))


@asynccontextmanager
async def the_engine(socket: str, *, is_followed: bool = False) -> AsyncIterator[EngineClient]:
    """Yield a client for the engine at `socket`."""
    connector = aiohttp.UnixConnector(socket, limit=0)
    async with aiohttp.ClientSession(connector=connector) as http, asyncio.TaskGroup() as group:
        client = EngineClient(http)
        if not is_followed:
            yield client
            return
        ready = asyncio.Event()
        following = group.create_task(client.follow(ready))
        async with asyncio.timeout(60):
            await ready.wait()
        try:
            yield client
        finally:
            following.cancel()

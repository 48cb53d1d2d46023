"""Masters and agents as processes of their own, started and killed the way their users' machines do it."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support import program
from tests.support.master.fakes import Api
from tests.support.ports import free_port

TOKEN = "token-of-the-end-to-end-tests"


class Processes:
    """Starts, kills and starts again; whatever is left is ended by `stop_all`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.program: tuple[str, ...] = program.PISTAGE  # of the servers that start next
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        clean = {key: value for key, value in os.environ.items() if not key.startswith("PISTAGE_")}
        own = {"PISTAGE_TOKEN": TOKEN, "PISTAGE_SERVER": self.url, "PISTAGE_DRAIN_TIMEOUT": "0s"}
        # On a slow machine a start takes long, and an agent is to be lost only where a test says so.
        self.environ = clean | own | {"PISTAGE_LEASE": "5m"}

    def start_master(self, *flags: str, name: str = "master") -> None:
        self._start(name, "serve", "--role", "master", "--listen", f"127.0.0.1:{self.port}", *flags)

    def start_agent(self, *flags: str, name: str = "agent", runtime: str = "docker") -> None:
        self._start(name, "serve", "--role", "agent", "--masters", self.url, "--runtime", runtime, *flags)

    def _start(self, name: str, *arguments: str) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            words = [*arguments, "--data-dir", str(self.directory / name), "-v"]
            self.running[name] = program.start(words, self.environ, log, program=self.program)

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> int:
        process = self.running.pop(name)
        process.send_signal(number)
        return process.wait(timeout=60)

    def stop_all(self) -> None:
        for process in self.running.values():
            process.send_signal(signal.SIGTERM)
        for process in self.running.values():
            try:
                process.wait(timeout=60)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def log_of(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")

    async def cli(self, *arguments: str, stdin: bytes | None = None) -> tuple[int, bytes, bytes]:
        """Exit code, standard output and error of a verb."""
        async with asyncio.timeout(240):
            return await program.call(arguments, self.environ, directory=self.directory, stdin=stdin)


@asynccontextmanager
async def processes(directory: Path) -> AsyncIterator[tuple[Processes, Api]]:
    """No process yet, and an API client for the master to be."""
    owned = Processes(directory)
    try:
        async with an_api(owned) as api:
            yield owned, api
    finally:
        owned.stop_all()


@asynccontextmanager
async def an_api(owned: Processes) -> AsyncIterator[Api]:
    """A client for the master of these processes."""
    timeout = aiohttp.ClientTimeout(total=100)
    headers = {"Authorization": f"Bearer {TOKEN}"}
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(headers=headers, timeout=timeout, connector=connector) as session:
        yield Api(session, owned.url)


@asynccontextmanager
async def a_cluster(
    directory: Path, runtime: str = "docker", agent_flags: tuple[str, ...] = (), master_flags: tuple[str, ...] = ()
) -> AsyncIterator[tuple[Processes, Api]]:
    """One master and one agent, connected."""
    async with processes(directory) as (owned, api):
        owned.start_master(*master_flags)
        owned.start_agent(*agent_flags, runtime=runtime)
        try:
            await until(lambda: has_agent(api))
            yield owned, api
        except BaseException:
            for name in ("master", "agent"):
                print(f"--- {name}\n{owned.log_of(name)[-6000:]}")
            raise


async def has_agent(api: Api) -> bool:
    _, agents = await api.call("GET", "/api/v1/agents")
    return any(item["is_connected"] for item in agents["items"])


async def until(condition: Callable[[], Any], timeout_s: float = 300.0) -> Any:
    """What `condition` (which may be a coroutine function) gives, once that is true; without an answer it is false."""
    pause_s = 0.05
    async with asyncio.timeout(timeout_s):
        while True:
            try:
                result = condition()
                if asyncio.iscoroutine(result):
                    result = await result
            except (aiohttp.ClientError, ConnectionError, TimeoutError):
                result = None
            if result:
                return result
            # Polls another process, which has no event of ours to wait for. Less often in time: what is waited for
            # needs the processor, too.
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, 0.3)


async def output_of(api: Api, run_id: str, **asked: str) -> bytes:
    """What a run printed, exactly: to standard output, unless another `stream` is asked for."""
    async with api.session.get(
        f"{api.url}/api/v1/runs/{run_id}/logs",
        params={"stream": "stdout"} | asked,
        headers={"Accept": "application/octet-stream"},
    ) as response:
        assert response.status == 200, await response.text()
        return await response.read()


async def ended(api: Api, run_id: str, timeout_s: float = 400.0) -> dict[str, Any]:
    """The run once it is over, however often the master goes away meanwhile."""

    async def over() -> dict[str, Any] | None:
        run = await api.run(run_id)
        return run if run["finished_at"] else None

    run: dict[str, Any] = await until(over, timeout_s)
    return run

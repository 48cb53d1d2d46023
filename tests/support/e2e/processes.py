"""Runs masters and agents as separate processes, and starts and kills them as production machines do."""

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
    """Starts, kills and restarts server processes. `stop_all` stops those that remain."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.program: tuple[str, ...] = program.PISTAGE  # the command for servers started from here on
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        clean = {key: value for key, value in os.environ.items() if not key.startswith("PISTAGE_")}
        own = {"PISTAGE_TOKEN": TOKEN, "PISTAGE_SERVER": self.url, "PISTAGE_DRAIN_TIMEOUT": "0s"}
        # Starts are slow on a busy machine, and an agent must be lost only when a test intends it.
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
        """Run a CLI command, and return its exit code, stdout and stderr."""
        async with asyncio.timeout(240):
            return await program.call(arguments, self.environ, directory=self.directory, stdin=stdin)


@asynccontextmanager
async def processes(directory: Path) -> AsyncIterator[tuple[Processes, Api]]:
    """Yield an empty `Processes`, and an API client for the master that the test will start."""
    owned = Processes(directory)
    try:
        async with an_api(owned) as api:
            yield owned, api
    finally:
        owned.stop_all()


@asynccontextmanager
async def an_api(owned: Processes) -> AsyncIterator[Api]:
    """Yield an API client for the master of these processes."""
    timeout = aiohttp.ClientTimeout(total=100)
    headers = {"Authorization": f"Bearer {TOKEN}"}
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(headers=headers, timeout=timeout, connector=connector) as session:
        yield Api(session, owned.url)


@asynccontextmanager
async def a_cluster(
    directory: Path, runtime: str = "docker", agent_flags: tuple[str, ...] = (), master_flags: tuple[str, ...] = ()
) -> AsyncIterator[tuple[Processes, Api]]:
    """Start one master and one agent, and wait until they are connected."""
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
    """Poll `condition`, which may be async, and return its first true result.

    A request without a response counts as false.
    """
    pause_s = 0.05
    async with asyncio.timeout(timeout_s):
        while True:
            try:
                result = condition()
                if asyncio.iscoroutine(result):
                    result = await result
            except aiohttp.ClientError, ConnectionError, TimeoutError:
                result = None
            if result:
                return result
            # The other process offers no event to wait for. Back off, because it needs CPU time too.
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, 0.3)


async def output_of(api: Api, run_id: str, **asked: str) -> bytes:
    """Return a run's exact stdout, or the requested `stream`."""
    async with api.session.get(
        f"{api.url}/api/v1/runs/{run_id}/logs",
        params={"stream": "stdout"} | asked,
        headers={"Accept": "application/octet-stream"},
    ) as response:
        assert response.status == 200, await response.text()
        return await response.read()


async def ended(api: Api, run_id: str, timeout_s: float = 400.0) -> dict[str, Any]:
    """Wait until the run finishes and return it, tolerating master outages."""

    async def over() -> dict[str, Any] | None:
        run = await api.run(run_id)
        return run if run["finished_at"] else None

    run: dict[str, Any] = await until(over, timeout_s)
    return run

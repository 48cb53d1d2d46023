"""A cluster of master and agent processes that are started, stopped and killed by name (m1, m2, a1)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol

import aiohttp

from tests.support import program
from tests.support.paths import ROOT
from tests.support.ports import free_port

TOKEN: Final = "token-of-the-chaos"
_END_S = 60.0
_VERB_S = 240.0
_HOST: Final = ("--runtime", "host", "--allow-host-runtime", "--ignore-images")


class Network(Protocol):
    """The addresses of the masters, and the network namespace of each process."""

    def address(self, name: str) -> str:
        """Return a master's HOST:PORT."""

    def space(self, name: str) -> str | None:
        """Return the network namespace of a process, or None if it has none of its own."""


class Loopback:
    """A network with all masters on loopback, each on its own port."""

    def __init__(self) -> None:
        self._ports: dict[str, int] = {}

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self._ports.setdefault(name, free_port())}"

    def space(self, name: str) -> str | None:
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """A cluster layout: the numbers of masters and agents, and their extra options."""

    masters: int = 3
    agents: int = 2
    master_flags: tuple[str, ...] = ()
    agent_flags: tuple[str, ...] = ("--slots", "16")
    # Options of agents that do not use the host runtime.
    runtimes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


class Group:
    """A cluster of processes. `end` stops everything that it has started."""

    def __init__(self, directory: Path, shape: Shape, network: Network | None = None) -> None:
        self.directory, self.shape = directory, shape
        self._network = network or Loopback()
        self.masters = [f"m{n}" for n in range(1, shape.masters + 1)]
        self.agents = [f"a{n}" for n in range(1, shape.agents + 1)]
        self.urls = {name: f"http://{self._network.address(name)}" for name in self.masters}
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self._paused: set[str] = set()
        clean = {key: value for key, value in os.environ.items() if not key.startswith("PISTAGE_")}
        self.environ = clean | {"PISTAGE_TOKEN": TOKEN}
        self.http: aiohttp.ClientSession | None = None

    # --- processes -----------------------------------------------------------------------------------------------

    def data_dir(self, name: str) -> Path:
        return self.directory / name

    def start(self, name: str) -> None:
        assert name not in self.running, f"{name} runs already"
        flags = ("master", *self.master_flags(name)) if name in self.urls else ("agent", *self._agent_flags(name))
        with self.log_path(name).open("ab") as log:
            words = ("serve", "--role", *flags, "-v")
            self.running[name] = program.start(words, self.environ, log, prefix=self.prefix(name))

    def master_flags(self, name: str) -> tuple[str, ...]:
        """Return a master's options for `serve` and `cluster join`."""
        where = ("--data-dir", str(self.data_dir(name)), "--listen", self._network.address(name))
        peers = ("--peers", ",".join(self.urls.values()))
        return (*where, *peers, "--disk-free-min", "0", *self.shape.master_flags)

    def _agent_flags(self, name: str) -> tuple[str, ...]:
        where = ("--data-dir", str(self.data_dir(name)), "--name", name, "--masters", ",".join(self.urls.values()))
        return (*where, *self.shape.runtimes.get(name, _HOST), *self.shape.agent_flags)

    def prefix(self, name: str) -> tuple[str, ...]:
        """Return the command prefix that enters the network namespace of `name`."""
        space = self._network.space(name)
        return ("nsenter", f"--net=/run/netns/{space}") if space else ()

    async def verb(self, *arguments: str, prefix: Sequence[str] = ()) -> tuple[int, str]:
        """Run a CLI command, and return its exit code and standard error."""
        process = await asyncio.create_subprocess_exec(
            *prefix,
            *program.PISTAGE,
            *arguments,
            env=self.environ | {"PISTAGE_SERVER": ",".join(self.urls.values())},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            cwd=ROOT,
        )
        async with asyncio.timeout(_VERB_S):
            _, told = await process.communicate()
        return process.returncode or 0, told.decode(errors="replace").strip()

    def pid(self, name: str) -> int:
        return self.running[name].pid

    def kill(self, name: str) -> None:
        """Send SIGKILL and wait until the process has exited."""
        process = self.running.pop(name)
        self._paused.discard(name)
        process.kill()
        process.wait(_END_S)

    def pause(self, name: str) -> None:
        self._paused.add(name)
        self.running[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        if name in self._paused:
            self._paused.discard(name)
            self.running[name].send_signal(signal.SIGCONT)

    async def stop(self, name: str) -> int:
        """Stop the process with SIGTERM and return its exit code."""
        self.running[name].send_signal(signal.SIGTERM)
        return await self.exit_of(name, _END_S)

    async def exit_of(self, name: str, timeout_s: float) -> int:
        """Wait until the process exits by itself, and return its exit code."""
        process = self.running[name]
        code = await until(process.poll, timeout_s, is_there=lambda code: code is not None)
        del self.running[name]
        return int(code)

    def has_ended(self, name: str) -> bool:
        return name in self.running and self.running[name].poll() is not None

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def journal_bytes(self, agent: str) -> int:
        """Return the size of the agent's journal.

        It is 0 once every attempt has finished, been acknowledged and been removed.
        """
        sizes = []
        for file in (self.data_dir(agent) / "journal").glob("*"):
            with contextlib.suppress(FileNotFoundError):
                sizes.append(file.stat().st_size)
        return sum(sizes)

    def kill_masters(self) -> None:
        """Kill all masters at once: send every signal before waiting for any exit."""
        for name in self.masters:
            if name in self.running:
                self.running[name].kill()
        for name in self.masters:
            if name in self.running:
                self.kill(name)

    def end(self) -> None:
        """Stop all remaining processes, agents first so that they stop their steps."""
        for name in list(self._paused):
            self.resume(name)
        for name in [*self.agents, *self.masters]:
            process = self.running.pop(name, None)
            if process is None:
                continue
            process.send_signal(signal.SIGTERM if name in self.agents else signal.SIGKILL)
            try:
                process.wait(_END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    # --- queries -------------------------------------------------------------------------------------------------

    async def call(self, name: str, method: str, path: str, *, timeout_s: float = 2.0, **given: Any) -> Any:
        """Return a master's JSON or text response, or None if it does not respond or rejects the request."""
        assert self.http is not None, "used within `a_group`"
        timeout = aiohttp.ClientTimeout(total=timeout_s)
        try:
            async with self.http.request(method, self.urls[name] + path, timeout=timeout, **given) as response:
                if response.status >= 300:
                    return None
                return await (response.json() if "json" in response.content_type else response.text())
        except aiohttp.ClientError, OSError, TimeoutError:
            return None

    async def status(self, name: str) -> dict[str, Any] | None:
        """Return a master's local view of the cluster."""
        if name not in self.running or name in self._paused:
            return None
        body: dict[str, Any] | None = await self.call(name, "GET", "/api/v1/cluster", timeout_s=1.0)
        return body

    async def statuses(self, names: Sequence[str] = ()) -> dict[str, dict[str, Any]]:
        """Return the status of each master that responds."""
        names = names or self.masters
        found = await asyncio.gather(*(self.status(name) for name in names))
        return {name: one for name, one in zip(names, found, strict=True) if one is not None}

    async def leader(self, timeout_s: float = 120.0) -> str:
        """Wait for a leader and return its name."""

        async def leading() -> str | None:
            found = await self.statuses()
            claims = [(one["term"], name) for name, one in found.items() if one["role"] == "leader"]
            return max(claims)[1] if claims else None

        return str(await until(leading, timeout_s))

    async def start_all(self) -> None:
        """Start all masters and agents, and wait until every master follows a leader and every agent is connected."""
        for name in [*self.masters, *self.agents]:
            self.start(name)
        await until(self.is_whole, 240.0)

    async def is_whole(self) -> bool:
        """Return whether every master follows a leader and sees every agent as connected."""
        found = await self.statuses()
        if len(found) < len(self.masters) or not all(one["leader"] for one in found.values()):
            return False
        listed = await self.call(await self.leader(), "GET", "/api/v1/agents")
        return listed is not None and sum(one["is_connected"] for one in listed["items"]) >= len(self.agents)


@asynccontextmanager
async def a_group(directory: Path, shape: Shape, network: Network | None = None) -> AsyncIterator[Group]:
    """Yield a cluster whose processes are stopped when the block exits, even on an error."""
    group = Group(directory, shape, network)
    connector = aiohttp.TCPConnector(force_close=True, limit=0)
    try:
        headers = {"Authorization": f"Bearer {TOKEN}"}
        async with aiohttp.ClientSession(headers=headers, connector=connector) as group.http:
            await group.start_all()
            yield group
    finally:
        group.end()


async def until(condition: Callable[[], Any], timeout_s: float, *, is_there: Callable[[Any], bool] = bool) -> Any:
    """Poll `condition`, which may be async, until `is_there` accepts its result.

    Return that result, or raise AssertionError.
    """
    deadline, pause_s = time.monotonic() + timeout_s, 0.05
    while True:
        result = condition()
        if asyncio.iscoroutine(result):
            result = await result
        if is_there(result):
            return result
        if time.monotonic() > deadline:
            raise AssertionError(f"{condition} did not come true within {timeout_s:g} s: {result!r}")
        # Other processes offer no event to wait for, so poll, but leave them CPU time.
        await asyncio.sleep(pause_s)
        pause_s = min(1.1 * pause_s, 0.25)

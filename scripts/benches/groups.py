"""Servers as separate processes: Pistage's masters and agent, and etcd."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from benches.load import RefusedError, ask, request
from benches.programs import own_program

TOKEN = "bench"
NODES = 3
ON_HOST = ("--runtime", "host", "--allow-host-runtime", "--ignore-images")
_READY_S = 600.0


_ports = iter(range(19_000 + os.getpid() % 1_000 * 10, 32_000))


def free_ports(count: int) -> list[int]:
    """Ports that nobody has just now, below those that connections get by themselves; never the same twice."""
    ports: list[int] = []
    while len(ports) < count:
        port = next(_ports)
        with socket.socket() as taken, suppress(OSError):
            taken.bind(("127.0.0.1", port))
            ports.append(port)
    return ports


def process_cpu_s(pid: int) -> float:
    """User and system time of all threads of a process, without its children."""
    # The clock that clock_getcpuclockid(3) names. /proc counts in 10 ms, which is too coarse for an idle server.
    return time.clock_gettime(~pid << 3 | 2)


def process_memory_mib(pid: int) -> tuple[float, float]:
    """Resident now, and at most."""
    status = Path(f"/proc/{pid}/status").read_text()
    now, most = (int(status.split(key)[1].split()[0]) / 1024 for key in ("VmRSS:", "VmHWM:"))
    return now, most


class Servers(ABC):
    """Processes of one kind, started and killed here and nowhere else."""

    name: str

    def __init__(self, directory: Path, ports: list[int], *, nodes: int = NODES) -> None:
        self.directory = directory
        self.ports = ports
        self.nodes = nodes
        self.urls = [f"http://127.0.0.1:{port}" for port in ports[:nodes]]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        directory.mkdir(parents=True, exist_ok=True)

    @abstractmethod
    def command(self, node: int) -> list[str]:
        """How that node is started."""

    @abstractmethod
    async def leads(self, node: int) -> bool:
        """Whether it says that it leads, and that the others have all that it has."""

    def environ(self) -> dict[str, str]:
        return {key: value for key, value in os.environ.items() if not key.startswith(("PISTAGE_", "ETCD_"))}

    def start(self, node: int) -> None:
        log = (self.directory / f"{node}.log").open("ab")
        with log:
            command, environ = self.command(node), self.environ()
            self._processes[node] = subprocess.Popen(command, env=environ, stdout=log, stderr=log)

    def kill(self, node: int) -> None:
        """kill -9."""
        self._processes[node].kill()
        self._processes.pop(node).wait()

    def stop(self, *nodes: int) -> None:
        """Stop the given nodes gracefully, or all nodes if none is given."""
        processes = [self._processes.pop(node) for node in nodes or list(self._processes)]
        for process in processes:
            process.send_signal(signal.SIGTERM)
        for process in processes:
            try:
                process.wait(timeout=60)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    async def leader(self, *, every_s: float = 0.1) -> int:
        """The node that leads, once the group is healthy."""
        until = time.monotonic() + _READY_S
        while time.monotonic() < until and all(process.poll() is None for process in self._processes.values()):
            leading = []
            for node in range(self.nodes):
                try:
                    if await self.leads(node):
                        leading.append(node)
                except OSError, TimeoutError, RefusedError, ValueError, KeyError:
                    pass
            if len(leading) == 1:
                return leading[0]
            await asyncio.sleep(every_s)
        logs = "".join(f"--- node {path.stem}\n{path.read_text()[-2000:]}" for path in self.directory.glob("*.log"))
        raise TimeoutError(f"{self.name} has no leader\n{logs}")

    def cpu_s(self) -> float:
        """User and system time of the three, since each began."""
        return sum(map(self.cpu_of, self._processes))

    def pid_of(self, node: int) -> int:
        """Its process."""
        return self._processes[node].pid

    def cpu_of(self, node: int) -> float:
        """The same, of one."""
        return process_cpu_s(self.pid_of(node))

    def memory_mib(self, node: int) -> tuple[float, float]:
        """Resident now, and at most."""
        return process_memory_mib(self.pid_of(node))


class Group(Servers):
    """Servers that agree on writes."""

    @abstractmethod
    def put(self, number: int) -> bytes:
        """The smallest write, its text different for each number."""


class Pistage(Group):
    """Masters of this checkout, or of another `program`."""

    def __init__(
        self,
        directory: Path,
        ports: list[int],
        *,
        election_timeout: str | None = None,
        nodes: int = NODES,
        cluster_key: Path | None = None,
        program: Path | None = None,
    ) -> None:
        self.name = "Pistage" + (f", election timeout {election_timeout}" if election_timeout else "")
        self.program = [str(program or own_program())]
        self._options = ["--election-timeout", election_timeout] if election_timeout else []
        self._options += ["--cluster-key-file", str(cluster_key)] if cluster_key is not None else []
        super().__init__(directory, ports, nodes=nodes)
        #: The URLs at which agents reach the masters.
        self.agent_urls = self.urls

    def environ(self) -> dict[str, str]:
        return super().environ() | {"PISTAGE_TOKEN": TOKEN}

    def command(self, node: int) -> list[str]:
        return [*self.program, "serve", "--role", "master", *self.settings(node)]

    def settings(self, node: int) -> list[str]:
        """Return the flags that configure the master."""
        listen, peers = f"127.0.0.1:{self.ports[node]}", ",".join(self.urls)
        where = ["--data-dir", str(self.directory / str(node)), "--listen", listen]
        where += ["--peers", peers] if self.nodes > 1 else []
        return [*where, *self._options]

    async def cluster(self, node: int) -> dict[str, Any]:
        """What that master says of itself and the others."""
        answer = await ask(self.urls[node], request("GET", "/api/v1/cluster", token=TOKEN))
        return dict(json.loads(answer))

    async def leads(self, node: int) -> bool:
        said = await self.cluster(node)
        others = [master for master in said["masters"] if master["id"] != said["node"]]
        are_well = all(
            one["last_heard_ms"] is not None
            and one["last_heard_ms"] < 1_000
            and one["match_index"] >= said["applied_index"]
            for one in others
        )
        return said["role"] == "leader" and len(others) == self.nodes - 1 and are_well

    def put(self, number: int) -> bytes:
        name = f"w{number % 1000}"
        return request("PUT", f"/api/v1/actions/{name}", definition(name, number).encode(), token=TOKEN)

    def submit_many(self, count: int, text: str) -> bytes:
        """Return one request that submits `count` runs of a definition."""
        body = json.dumps({"definition": text, "runs": [{}] * count}).encode()
        return request("POST", "/api/v1/runs/batch", body, token=TOKEN)


def definition(name: str, number: int) -> str:
    """A small document, different for each number."""
    return json.dumps({"name": name, "uses": {"main": [{"run": f"echo {number:012d}", "image": "busybox"}]}})


class Etcd(Group):
    """Debian's etcd 3.4 over its JSON gateway, with its own defaults: heartbeat 100 ms, election 1,000 ms."""

    name = "etcd"

    def command(self, node: int) -> list[str]:
        peers = [f"http://127.0.0.1:{port}" for port in self.ports[NODES:]]
        members = ",".join(f"n{n}={url}" for n, url in enumerate(peers))
        options = {
            "name": f"n{node}",
            "data-dir": self.directory / str(node),
            "listen-client-urls": self.urls[node],
            "advertise-client-urls": self.urls[node],
            "listen-peer-urls": peers[node],
            "initial-advertise-peer-urls": peers[node],
            "initial-cluster": members,
            "initial-cluster-state": "new",
            "logger": "zap",
            "log-level": "error",
        }
        return ["etcd", *(f"--{key}={value}" for key, value in options.items())]

    async def _status(self, node: int) -> dict[str, Any]:
        return dict(json.loads(await ask(self.urls[node], request("POST", "/v3/maintenance/status", b"{}"))))

    async def leads(self, node: int) -> bool:
        said = await self._status(node)
        if said["leader"] != said["header"]["member_id"]:
            return False
        others = [await self._status(other) for other in range(NODES) if other != node]
        index = int(said["raftIndex"])
        return all(one["leader"] == said["leader"] and int(one["raftAppliedIndex"]) + 10 >= index for one in others)

    def put(self, number: int) -> bytes:
        return request("POST", "/v3/kv/put", json.dumps(_etcd_put(number)).encode())


def _etcd_put(number: int) -> dict[str, str]:
    name = f"w{number % 1000}"
    value = definition(name, number).encode()
    return {"key": base64.b64encode(name.encode()).decode(), "value": base64.b64encode(value).decode()}


@asynccontextmanager
async def running(*groups: Servers) -> AsyncIterator[None]:
    """All of them, healthy; stopped at the end."""
    async with AsyncExitStack() as stack:
        for group in groups:
            stack.callback(group.stop)
            for node in range(group.nodes):
                group.start(node)
        for group in groups:
            await group.leader()
        yield


@asynccontextmanager
async def an_agent(
    master: Pistage,
    directory: Path,
    how: Sequence[str] = ON_HOST,
    *,
    slots: int = 200,
    program: Path | None = None,
    name: str = "",
) -> AsyncIterator[int]:
    """Start an agent with the flags `how`, and yield its process id once it is connected.

    Pass a `name` if the master knows other agents.
    """

    async def is_connected() -> bool:
        agents = json.loads(await ask(master.urls[0], request("GET", "/api/v1/agents", token=TOKEN), 60))["items"]
        return any(agent["is_connected"] for agent in agents if name in {"", agent["name"]})

    where = ["--data-dir", str(directory), "--masters", ",".join(master.agent_urls), "--slots", str(slots)]
    if name:
        where += ["--name", name]
    command = [*([str(program)] if program else master.program), "serve", "--role", "agent", *where, *how]
    path = master.directory / "agent.log"
    with path.open("wb") as log:
        process = subprocess.Popen(command, env=master.environ(), stdout=log, stderr=log)
    try:
        async with asyncio.timeout(_READY_S):
            while not await is_connected():
                if process.poll() is not None:
                    raise SystemExit(f"the agent did not start:\n{path.read_text()[-2000:]}")
                await asyncio.sleep(0.05)
        yield process.pid
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(timeout=30)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def need_etcd() -> None:
    """Install Debian's package where the program is missing and this is root."""
    if shutil.which("etcd"):
        return
    if os.getuid() != 0 or shutil.which("apt-get") is None:
        raise SystemExit("etcd is missing; on Debian: apt-get install --no-install-recommends etcd-server")
    environ = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    for command in (["update", "-qq"], ["install", "-y", "-qq", "--no-install-recommends", "etcd-server"]):
        subprocess.run(["apt-get", *command], env=environ, check=True, stdout=subprocess.DEVNULL, timeout=300)

"""Three masters whose data outlives the benchmark, and the load that they carry while they are measured."""

from __future__ import annotations

import asyncio
import itertools
import json
import sqlite3
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import cache
from pathlib import Path
from typing import Any

from benches.groups import NODES, ON_HOST, TOKEN, Pistage, an_agent, definition, free_ports
from benches.load import RefusedError, ask, request
from benches.pipeline import realistic_pipeline
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.layout import find_states

WAIT_S = 1_800.0
NODE_IDS = "node-ids.json"
FAILURES = (OSError, RefusedError)
_RUN_EVERY_S = 20.0  # twice the average rate of 2,000 runs a day
_WRITE_EVERY_S = 0.2


class KeptCluster(Pistage):
    """Masters with the same ports at every start. All clusters in one parent directory share a cluster key."""

    def __init__(self, directory: Path, *, nodes: int = NODES) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        if not (key := directory.parent / "cluster-key").exists():
            make_key_file(key)
        super().__init__(directory, _ports_of(directory, nodes), nodes=nodes, cluster_key=key)
        self.compact_after = "15s"
        #: Longer than the default, because masters, agent and load share the CPUs. None selects the default.
        self.election_timeout: str | None = "3s"
        self.flags: list[str] = []
        #: The masters that run an earlier release. They leave history compaction to the upgraded masters.
        self.earlier: dict[int, Path] = {}

    def command(self, node: int) -> list[str]:
        program = [str(self.earlier[node])] if node in self.earlier else self.program
        return [*program, "serve", "--role", "master", *self.settings(node)]

    def settings(self, node: int) -> list[str]:
        flags = [*super().settings(node), *self.flags]
        flags += ["--election-timeout", self.election_timeout] if self.election_timeout else []
        if node in self.earlier:
            return [*flags, *_flags_to_postpone_compaction(self.earlier[node])]
        return [*flags, "--compact-after", self.compact_after]

    def data_dir(self, node: int) -> Path:
        return self.directory / str(node)

    def node_ids(self) -> list[str]:
        """Return the ids that the masters had at the last `check_digests`."""
        return list(json.loads((self.directory / NODE_IDS).read_text()))

    def state(self, node: int) -> Path:
        """Return the path of the master's `state.db`, which only a stopped master lets others open."""
        return max(find_states(self.data_dir(node)), key=lambda path: int(path.parent.name))

    async def fetch(self, path: str, method: str = "GET", body: object = None) -> bytes:
        """Send a request to the first master that answers it. A repeated request must be harmless."""
        raw = request(method, f"/api/v1{path}", b"" if body is None else json.dumps(body).encode(), token=TOKEN)
        return await self._send(raw)

    async def get(self, path: str) -> Any:
        return json.loads(await self.fetch(path))

    async def _send(self, raw: bytes) -> bytes:
        deadline = time.monotonic() + 120
        for url in itertools.cycle(self.urls):
            try:
                return await ask(url, raw, 60)
            except FAILURES as error:
                if time.monotonic() > deadline or (isinstance(error, RefusedError) and error.status < 500):
                    raise
            await asyncio.sleep(0.1)
        raise AssertionError("a cluster has masters")

    async def cli(self, *words: str | Path) -> float:
        """Run a `pistage` command against this cluster and return its seconds. Exit if the command fails."""
        environ = self.environ() | {"PISTAGE_SERVER": ",".join(self.urls)}
        started = time.perf_counter()
        process = await asyncio.create_subprocess_exec(
            *self.program, *words, env=environ, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        try:
            output, _ = await process.communicate()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
        if process.returncode:
            raise SystemExit(f"pistage {words[0]} exited with {process.returncode}:\n{output[-2000:].decode()}")
        return time.perf_counter() - started

    async def succeeded(self, run_id: str) -> None:
        """Wait for a run to finish. Exit unless it succeeded."""

        async def finished() -> Any:
            run = await self.get(f"/runs/{run_id}")
            return run["finished_at"] and run

        if (run := await until(finished, every_s=1))["state"] != "succeeded":
            raise SystemExit(f"run {run_id} is {run['state']}: {run['reason']}")

    async def submit_realistic(self) -> str:
        """Submit the realistic pipeline, and return the id of the run."""
        body = json.dumps(realistic_pipeline()).encode()
        raw = request("POST", "/api/v1/runs", body, token=TOKEN, idempotency_key=str(time.time_ns()))
        return str(json.loads(await self._send(raw))["id"])

    async def compacted(self) -> None:
        """Wait until no run waits for compaction. Exit if a snapshot still has a run that is not compacted."""

        async def has_no_backlog() -> bool:
            metrics = await ask(self.urls[await self.leader()], request("GET", "/metrics", token=TOKEN), 60)
            return b"pistage_runs_to_compact 0" in metrics.splitlines()

        await until(has_no_backlog, every_s=1)
        await self.cli("cluster", "snapshot", path := self.directory / "snapshot")
        with closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as db:
            remaining = db.execute("SELECT id FROM run WHERE task_counts IS NULL").fetchone()
        path.unlink()
        if remaining:
            raise SystemExit(f"run {remaining[0]} is not compacted, but no run waits for compaction")

    async def check_digests(self) -> None:
        """Wait until all masters have applied the same entries. Exit if their digests differ."""

        async def digests() -> set[str]:
            reports = await asyncio.gather(*map(self.cluster, range(self.nodes)))
            (self.directory / NODE_IDS).write_text(json.dumps([report["node"] for report in reports]))
            is_level = len({report["applied_index"] for report in reports}) == 1
            return {report["digest"] for report in reports} if is_level else set()

        if len(found := await until(digests)) > 1:
            raise SystemExit(f"the masters have different digests: {sorted(found)}")

    def an_agent(self, program: Path | None = None) -> Any:
        """Return a context with a `host` agent that runs four tasks at once."""
        how = (*ON_HOST, "--name", self.directory.name)
        return an_agent(self, self.directory / "agent", how, slots=4, program=program)


@asynccontextmanager
async def under_load(cluster: KeptCluster, agent_program: Path | None = None) -> AsyncIterator[None]:
    """Run the realistic pipeline repeatedly, and register five actions a second.

    At the end, check that every run succeeded, that every acknowledged action exists, and that the digests agree.
    """
    stop, prefix = asyncio.Event(), f"load-{time.time_ns()}"

    async def run_pipeline(_: int) -> None:
        await cluster.succeeded(await cluster.submit_realistic())

    async def write(number: int) -> None:
        name = f"{prefix}-{number}"
        await cluster.fetch(f"/actions/{name}", "PUT", json.loads(definition(name, number)))

    async with cluster.an_agent(agent_program), asyncio.TaskGroup() as group:
        runs = group.create_task(_repeat(run_pipeline, _RUN_EVERY_S, stop))
        writes = group.create_task(_repeat(write, _WRITE_EVERY_S, stop))
        yield
        stop.set()
    for number in range(writes.result()):
        await cluster.fetch(f"/actions/{prefix}-{number}")
    await cluster.check_digests()
    print(f"  load: {runs.result()} realistic runs succeeded, {writes.result()} writes were kept, digests agree")


async def until[T](poll: Callable[[], Awaitable[T]], *, every_s: float = 0.1) -> T:
    """Return the first true result of `poll`."""
    async with asyncio.timeout(WAIT_S):
        while not (result := await poll()):
            await asyncio.sleep(every_s)
    return result


async def _repeat(call: Callable[[int], Awaitable[None]], every_s: float, stop: asyncio.Event) -> int:
    """Call `call` at most once in `every_s` until `stop` is set, and return the number of calls."""
    count = 0
    while not stop.is_set():
        due = time.monotonic() + every_s
        await call(count)
        count += 1
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), max(0.001, due - time.monotonic()))
    return count


@cache
def _flags_to_postpone_compaction(program: Path) -> tuple[str, ...]:
    """Return no flags for a release before 0.5.0, which does not compact its history."""
    usage = subprocess.run([program, "serve", "--help"], stdout=subprocess.PIPE, check=True, timeout=120).stdout
    return ("--compact-after", "36500d") if b"--compact-after" in usage else ()


def _ports_of(directory: Path, count: int) -> list[int]:
    """Return the cluster's ports. They differ from those of its siblings, because copies must never meet."""
    if not (file := directory / "ports.json").exists():
        taken = {port for other in directory.parent.glob("*/ports.json") for port in json.loads(other.read_text())}
        ports = [port for port in free_ports(len(taken) + count) if port not in taken]
        file.write_text(json.dumps(ports[:count]))
    return list(json.loads(file.read_text()))

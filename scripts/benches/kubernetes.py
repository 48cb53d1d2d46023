"""Tasks beside bare pods on Kubernetes, and one agent with thousands of pods of a simulated API server.

`one` and `many` need the cluster of scripts/services/kubernetes.
A bare pod runs `true` as its container's command, and counts from its creation until a watch shows that it succeeded.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import spread
from benches.rounds import add_parts
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.specs import RESTRICTED
from pistage.cli.commands.cluster.serve import allow_many_open_files
from pistage.client import Client
from pistage.client.aio import AioNetwork
from pistage.config.services import AgentConfig
from tests.support.e2e.processes import until
from tests.support.kubernetes.cluster import Cluster
from tests.support.kubernetes.simulation import a_simulated_cluster, resident_bytes

_AT_ONCE = 100
_HELD_S = 30.0
_WAIT_S = 600.0


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, ("one", "many", "simulated"))
    parser.add_argument("--pods", type=int, default=2_000, help="number of simulated pods")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    parts, rounds = list(arguments.parts), arguments.n
    if {"one", "many"} & set(parts):
        if not (place := os.environ.get("PISTAGE_TEST_KUBERNETES")):
            sys.exit(
                'no cluster: eval "$(scripts/services/kubernetes start DIR)" && scripts/services/kubernetes images DIR'
            )
        await _beside_bare_pods(Cluster(Path(place)), directory, parts, rounds)
    if "simulated" in parts:
        allow_many_open_files()
        found = [await _simulated(directory / f"simulated-{number}", arguments.pods) for number in range(rounds)]
        for name in found[0]:
            print(f"  {name:<58} {spread((one[name] for one in found), 2)}")
    print(f"  load of the machine over five minutes: {os.getloadavg()[1]:.1f}")


async def _beside_bare_pods(cluster: Cluster, directory: Path, parts: list[str], rounds: int) -> None:
    async with (
        cluster.namespace(directory) as namespace,
        _an_agent(directory / "real", namespace.kubeconfig, _AT_ONCE) as (client, _, _),
        aclosing(_BarePods(namespace.kubeconfig)) as bare,
    ):

        async def timed(work: Awaitable[None]) -> float:
            """Removals are not counted, and do not disturb the next."""
            begun = time.perf_counter()
            await work
            seconds = time.perf_counter() - begun
            await namespace.until("pods", lambda pods: not pods)
            return seconds

        await timed(_run(client, 1, 1))  # pulls the image
        if "one" in parts:
            taken = [
                [await timed(bare.run(1)), await timed(_run(client, 1, 1)), await timed(_run(client, 1, 10))]
                for _ in range(3 * rounds)
            ]
            _show(("a bare pod", "a task of one step", "a task of ten steps"), taken, "s")
        if "many" in parts:
            rates = [
                [_AT_ONCE / await timed(bare.run(_AT_ONCE)), _AT_ONCE / await timed(_run(client, _AT_ONCE, 1))]
                for _ in range(rounds)
            ]
            _show((f"{_AT_ONCE} bare pods at once", f"{_AT_ONCE} tasks at once"), rates, "a second")


def _show(names: tuple[str, ...], rounds: list[list[float]], unit: str) -> None:
    columns = list(zip(*rounds, strict=True))
    for name, values in zip(names, columns, strict=True):
        ratio = statistics.median(values) / statistics.median(columns[0])
        print(f"  {name:<26} {spread(values, 2)} {unit}, {ratio:.2f} of the floor, n={len(values)}", flush=True)


class _BarePods:
    def __init__(self, kubeconfig: Path) -> None:
        self._api = KubernetesApi(find_access(AgentConfig(kubeconfig=kubeconfig), {}))

    async def aclose(self) -> None:
        await self._api.close()

    async def run(self, count: int) -> None:
        """Each is deleted when it has succeeded, as the pod of a task is."""
        api = self._api
        container = {
            "name": "it",
            "image": "busybox",
            "imagePullPolicy": "IfNotPresent",
            "command": ["sh", "-ec", "true"],
        }
        container["securityContext"] = RESTRICTED | {"runAsUser": 1000}
        spec = {"restartPolicy": "Never", "automountServiceAccountToken": False, "containers": [container]}
        left = {f"bare-{number}" for number in range(count)}
        query = {"resourceVersion": (await api.call("GET", api.path_of("pods")))["metadata"]["resourceVersion"]}
        async with asyncio.timeout(_WAIT_S), asyncio.TaskGroup() as group:
            for name in left:
                group.create_task(api.create("pods", {"metadata": {"name": name}, "spec": spec}))
            while left:
                async with aclosing(api.watch("pods", query)) as changes:
                    async for _, pod in changes:
                        name, query["resourceVersion"] = pod["metadata"].get("name"), pod["metadata"]["resourceVersion"]
                        assert pod["status"].get("phase") != "Failed", pod
                        if name in left and pod["status"].get("phase") == "Succeeded":
                            left.remove(name)
                            group.create_task(api.delete("pods", name))
                        if not left:
                            break


async def _submit(client: Client, count: int, steps: int) -> list[str]:
    main = [{"name": f"step {number}", "run": "true"} for number in range(steps)]
    definition = json.dumps({"name": "bench", "image": "busybox", "retry": 0, "uses": {"main": main}})
    made: list[Any] = []
    while len(made) < count:
        batch = {"definition": definition, "runs": [{}] * min(500, count - len(made))}
        made += (await client.submit_runs(batch))["items"]
    return [one["id"] for one in made]


async def _succeeded(client: Client, runs: list[str]) -> None:
    async with asyncio.timeout(_WAIT_S):
        for run in runs:
            async for _ in client.follow_events(run):
                pass
            assert (done := await client.fetch_run(run))["state"] == "succeeded", done


async def _run(client: Client, count: int, steps: int) -> None:
    await _succeeded(client, await _submit(client, count, steps))


async def _simulated(directory: Path, pods: int) -> dict[str, float]:
    directory.mkdir()
    async with (
        a_simulated_cluster(directory / "kubeconfig") as cluster,
        _an_agent(directory / "master", directory / "kubeconfig", pods) as (client, master, pid),
    ):
        found, first = {"memory of the agent without pods, MB": resident_bytes(pid) / 1e6}, _cpu_s(pid)
        for count in (pods // 4, pods):
            await _submit(client, count - len(cluster.running), 1)
            await until(lambda count=count: len(cluster.running) >= count, _WAIT_S)
            found[f"with {count:,} running pods, MB"] = resident_bytes(pid) / 1e6
            found[f"requests for each of {count:,} tasks, until they run"] = cluster.requests.total() / count
        requests, agent_s, master_s = cluster.requests.total(), _cpu_s(pid), master.cpu_s()
        await asyncio.sleep(_HELD_S)
        held_s = _cpu_s(pid) - agent_s
        found["requests a minute while they run"] = (cluster.requests.total() - requests) * 60 / _HELD_S
        found["the agent's processor meanwhile, % of a core"] = 100 * held_s / _HELD_S
        found["the master's"] = 100 * (master.cpu_s() - master_s) / _HELD_S
        await cluster.finish()
        await until(lambda: not cluster.pods, _WAIT_S)
        found["requests for each task, in all"] = cluster.requests.total() / pods
        found["the agent's processor to start and end a task, ms"] = 1000 * (_cpu_s(pid) - first - held_s) / pods
        found["memory of the agent at most, MB"] = resident_bytes(pid) / 1e6
        found["of the master"] = resident_bytes(master.pid_of(0)) / 1e6
        await until(lambda: _are_over(client), _WAIT_S)
        assert len(cluster.running) == pods, "tasks were run again"
        assert not (failed := (await client.fetch_runs(state="failed"))["items"]), failed[0]
        return found


async def _are_over(client: Client) -> bool:
    return not (await client.fetch_runs(state="running", limit=1))["items"]


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@asynccontextmanager
async def _an_agent(directory: Path, kubeconfig: Path, slots: int) -> AsyncIterator[tuple[Client, Pistage, int]]:
    """A client, a master, and the process of its connected agent."""
    master = Pistage(directory, free_ports(1), nodes=1)
    where = ["--data-dir", str(directory / "agent"), "--masters", master.urls[0], "--slots", str(slots)]
    how = ["--runtime", "kubernetes", "--kubeconfig", str(kubeconfig), "--pull", "missing"]  # as bare pods do
    async with running(master), Client(master.urls, TOKEN, network=AioNetwork()) as client:

        async def is_connected() -> bool:
            return bool((await client.fetch_agents())["items"])

        command = [*master.program, "serve", "--role", "agent", *where, *how]
        with (directory / "agent.log").open("wb") as log:
            process = subprocess.Popen(command, env=master.environ(), stdout=log, stderr=log)
        try:
            await until(is_connected)
            yield client, master, process.pid
        finally:
            process.send_signal(signal.SIGINT)
            await asyncio.to_thread(process.wait, 60)

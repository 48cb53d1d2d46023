"""An ordinary push, 16 checkouts and a cache of 100 MB over links with a delay, against an earlier release.

This needs the engine and images of `scripts/engine`, and Gitea (on PATH or in PISTAGE_TEST_GITEA).
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benches.engine import docker
from benches.groups import TOKEN, an_agent, process_memory_mib
from benches.linked_master import LinkedMaster, a_linked_master
from benches.links import Link
from benches.load import ask, request, spread
from benches.logs_cluster import IMAGE
from benches.programs import add_earlier_options, earlier_program, own_program
from benches.push_site import WAIT_S, Repository, Site, a_site, write_file
from benches.rounds import add_parts, in_turn, show

_EARLIER = "the earlier release"
_OURS = "Pistage"
_CHECKOUTS = 16
#: The pause between two turns, in which the previous contestant removes its containers.
_PAUSE_S = 1.0
#: Each push changes the lock file, so `build` restores the previous cache and saves a new one.
_ORDINARY_TASKS = {
    "build": {
        "cache": {"key": "deps", "files": ["lock"], "paths": ["deps"], "fallback": True},
        "run": "mkdir -p deps dist; cp lock deps/; head -c 200000 /dev/urandom >dist/app",
        "artifacts": {"dist": "dist/"},
    },
    "test": {"needs": "build", "files": ["build.dist"], "run": "test -s dist/app"},
    "deploy": {"needs": "test", "secrets": {"KEY": "key"}, "run": 'test -n "$KEY"'},
}
_CHECKOUT_TASKS = {"test": {"matrix": {"part": list(range(_CHECKOUTS))}, "run": "test -s lock"}}
_FILL_CACHE = "mkdir deps; for name in $(seq 2000); do head -c 50000 /dev/urandom >deps/$name; done"
_CHECK_CACHE = "test $(ls deps | wc -l) = 2000"


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, ("push", "checkouts", "cache"))
    add_earlier_options(parser)
    parser.add_argument("--delay", type=int, default=90, metavar="MS", help="round-trip time (default: 90)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Give each release its own master and repository. Only the measured turns have a delay."""
    programs = {_EARLIER: earlier_program(arguments), _OURS: own_program()}
    await docker("image", "inspect", IMAGE)
    async with a_site(directory) as site, AsyncExitStack() as stack:
        image = await site.publish(IMAGE)
        clusters = {}
        for number, (name, program) in enumerate(programs.items()):
            clusters[name] = await stack.enter_async_context(_a_cluster(site, directory / str(number), program, image))
        async with AsyncExitStack() as agents:
            for cluster in clusters.values():
                await agents.enter_async_context(cluster.an_agent())
            # The first push fills the mirrors and the cache.
            await asyncio.gather(*(cluster.push(_ORDINARY_TASKS, 0) for cluster in clusters.values()))
            if "push" in arguments.parts:
                await _measure_push(clusters, arguments)
            if "checkouts" in arguments.parts:
                await _measure_checkouts(clusters, site.provider, arguments)
        if "cache" in arguments.parts:
            await _measure_cache(clusters, arguments)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Restore:
    run_s: float
    restore_s: float
    agent_peak_mib: float


class _Cluster:
    """One release: its master, and a private repository."""

    def __init__(self, site: Site, home: Path, master: LinkedMaster, image: str) -> None:
        self._network = site.network
        self._home = home
        self._image = image
        self.master = master
        self._tree = home / "tree"
        self._tree.mkdir()
        self.repository = Repository(site, self._tree, f"app-{secrets.token_hex(4)}")

    def an_agent(self) -> AbstractAsyncContextManager[int]:
        """Start an agent that has no files yet."""
        name = f"agent-{secrets.token_hex(4)}"
        return an_agent(self.master, self._home / name, ("--runtime", "docker"), slots=_CHECKOUTS, name=name)

    async def push(self, tasks: dict[str, Any], delay_ms: int, only: Link | None = None) -> float:
        """Push a commit with these tasks, and return the seconds from the webhook until it is green."""
        write_file(self._tree / ".pistage/ci.yaml", {"name": "CI", "on": "push", "image": self._image, "tasks": tasks})
        write_file(self._tree / "lock", secrets.token_hex())
        await self.master.until_quiet()
        with self._network.delayed(delay_ms, only=only):
            began_at, green_at, _ = await self.master.until_green(self.repository, await self.repository.push())
        return green_at - began_at

    async def run_on_new_agent(self, script: str, delay_ms: int) -> _Restore:
        """Run a script that has the cache `deps`. The clock runs from the submission to the result."""
        cache = {"key": "large", "paths": ["deps"]}
        # The tag is not checked, so that only the transfer differs between the releases.
        definition = {"name": "Cache", "image": self._image, "pull": "missing", "cache": cache, "run": script}
        async with self.an_agent() as pid:
            with self._network.delayed(delay_ms):
                started = time.perf_counter()
                path = f"/runs/{(await self.master.call('POST', '/runs', definition))['id']}"
                events = request("GET", f"/api/v1{path}/events", token=TOKEN, accept="text/event-stream")
                await ask(self.master.urls[0], events, WAIT_S)
                run_s = time.perf_counter() - started
            run = await self.master.call("GET", path)
            if run["state"] != "succeeded":
                raise SystemExit(f"expected `{script}` to succeed, but its run is {run['state']}: {run['reason']}")
            restore_s = sum(one["duration_s"] for one in run["tasks"][0]["phases"] if one["name"] == "cache_restore")
            return _Restore(run_s=run_s, restore_s=restore_s, agent_peak_mib=process_memory_mib(pid)[1])


@asynccontextmanager
async def _a_cluster(site: Site, home: Path, program: Path, image: str) -> AsyncIterator[_Cluster]:
    async with a_linked_master(site, home, program) as master:
        cluster = _Cluster(site, home, master, image)
        await cluster.repository.create(is_private=True)
        await master.add_repository(cluster.repository)
        await master.call("PUT", "/secrets/key", {"value": secrets.token_hex()})
        yield cluster


async def _measure_push(clusters: dict[str, _Cluster], arguments: argparse.Namespace) -> None:
    calls = {
        f"{name} at {delay_ms} ms": partial(cluster.push, _ORDINARY_TASKS, delay_ms)
        for delay_ms in (0, arguments.delay)
        for name, cluster in clusters.items()
    }
    seconds = await in_turn(calls, arguments.n, pause_s=_PAUSE_S)
    show("three tasks with a cache, an artifact and a secret, from the webhook to green", "s", seconds, digits=2)
    for name in clusters:
        pairs = zip(seconds[f"{name} at {arguments.delay} ms"], seconds[f"{name} at 0 ms"], strict=True)
        print(f"  {name} at {arguments.delay} ms against 0 ms: ratio {spread((far / near for far, near in pairs), 2)}")


async def _measure_checkouts(clusters: dict[str, _Cluster], provider: Link, arguments: argparse.Namespace) -> None:
    calls = {name: partial(one.push, _CHECKOUT_TASKS, arguments.delay, provider) for name, one in clusters.items()}
    seconds = await in_turn(calls, arguments.n, pause_s=2 * _PAUSE_S)
    show(f"{_CHECKOUTS} checkouts on one agent, {arguments.delay} ms from the provider", "s", seconds, digits=2)


async def _measure_cache(clusters: dict[str, _Cluster], arguments: argparse.Namespace) -> None:
    await asyncio.gather(*(cluster.run_on_new_agent(_FILL_CACHE, 0) for cluster in clusters.values()))
    calls = {name: partial(one.run_on_new_agent, _CHECK_CACHE, arguments.delay) for name, one in clusters.items()}
    restores = await in_turn(calls, arguments.n)
    seconds = {name: [one.run_s for one in own] for name, own in restores.items()}
    show(f"a run with a cache of 100 MB on a new agent at {arguments.delay} ms", "s", seconds, digits=2)
    phases = {name: [one.restore_s for one in own] for name, own in restores.items()}
    show("the phase in which it restores the cache", "s", phases, digits=2)
    peaks = {name: [one.agent_peak_mib for one in own] for name, own in restores.items()}
    show("the peak memory of that agent", "MiB", peaks)

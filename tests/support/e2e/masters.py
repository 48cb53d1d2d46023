"""A cluster of master processes that a test can start, damage and query."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp

from pistage import wire
from tests.support import nightly
from tests.support.e2e.processes import TOKEN, Processes, until
from tests.support.master.fakes import HELLO_YAML
from tests.support.ports import free_port

#: The pause between submissions of a steady load. The load does not measure throughput.
LOAD_PAUSE_S: Final = 0.05 if nightly.IS_NIGHTLY else 0.1


class Masters(Processes):
    """Masters named m1, m2, …; `peers` is the peer list that each is configured with."""

    def __init__(self, directory: Path, count: int = 3) -> None:
        super().__init__(directory)
        self.urls: dict[str, str] = {}
        self.founders = [self.add() for _ in range(count)]

    def add(self) -> str:
        """Add a master without starting it, and return its name."""
        name = f"m{len(self.urls) + 1}"
        self.urls[name] = f"http://127.0.0.1:{free_port()}"
        self.environ["PISTAGE_SERVER"] = ",".join(self.urls.values())
        return name

    def flags(self, name: str, peers: str | None = None) -> list[str]:
        """Return a master's options, which are the same for `serve` and `cluster join`."""
        listen = self.urls[name].removeprefix("http://")
        return ["--listen", listen, "--peers", peers or ",".join(self.urls.values()), "--election-timeout", "1s"]

    def serve(self, name: str, *more: str, peers: str | None = None) -> None:
        self._start(name, "serve", "--role", "master", *self.flags(name, peers), *more)

    def stop_all(self) -> None:
        """Kill all masters. On a graceful stop, the leader would search for a successor among the stopping masters."""
        for name in list(self.running):
            self.kill(name)

    def data(self, name: str) -> Path:
        return self.directory / name

    def stop(self, name: str) -> int:
        return self.kill(name, signal.SIGTERM)

    async def refused(self, name: str) -> str:
        """Start a master that must exit by itself with an error, and return its output."""
        before = len(self.log_of(name))
        self.serve(name)
        process = self.running[name]
        await until(lambda: process.poll() is not None)
        self.running.pop(name)
        assert process.returncode not in {0, None}
        return self.log_of(name)[before:]

    async def offline(self, verb: str, name: str, *more: str, peers: str | None = None) -> tuple[int, str]:
        """Run a `cluster` command on a stopped master's data, and return the exit code and output."""
        arguments = ["--data-dir", str(self.data(name)), *self.flags(name, peers), *more]
        code, out, err = await self.cli("cluster", verb, *arguments)
        return code, (out + err).decode()


class Asking:
    """An HTTP client for the masters of a cluster."""

    def __init__(self, masters: Masters, session: aiohttp.ClientSession) -> None:
        self.masters, self.session = masters, session
        self.submitted: set[str] = set()

    async def cluster(self, name: str) -> dict[str, Any] | None:
        """Return a master's cluster status, or None if it does not respond."""
        try:
            async with self.session.get(self.masters.urls[name] + "/api/v1/cluster") as response:
                return dict(await response.json()) if response.status == 200 else None
        except aiohttp.ClientError, ConnectionError, TimeoutError:
            return None

    async def leader(self) -> str:
        """Wait until all running masters agree on a leader, and return its name."""

        async def agreed() -> str | None:
            masters = [name for name in self.masters.running if name in self.masters.urls]  # agents may run as well
            said = [await self.cluster(name) for name in masters]
            leaders = {one["leader_url"] if one else None for one in said}
            names = [name for name in masters if {self.masters.urls[name]} == leaders]
            return names[0] if names else None

        return str(await until(agreed))

    async def submit(self, count: int, *names: str) -> None:
        """Submit runs to these masters in turn, and wait until each is acknowledged."""
        names = names or tuple(self.masters.running)
        for n in range(count):
            url = self.masters.urls[names[n % len(names)]] + "/api/v1/runs"
            self.submitted.add(await self._submitted(url, {"Idempotency-Key": wire.new_id()}))

    async def _submitted(self, url: str, headers: dict[str, str]) -> str:
        """Submit a run, retrying on 503 as a client does."""

        async def asked() -> str | None:
            async with self.session.post(url, data=HELLO_YAML.encode(), headers=headers) as response:
                run = await response.json()
                assert response.status in {200, 201, 503}, run
                return None if response.status == 503 else str(run["id"])

        return str(await until(asked))

    @asynccontextmanager
    async def steady_load(self, *names: str) -> AsyncIterator[None]:
        """Submit runs to these masters throughout the block. Every one must be acknowledged."""

        async def go_on() -> None:
            while True:
                await self.submit(1, *names)
                await asyncio.sleep(LOAD_PAUSE_S)

        async with asyncio.TaskGroup() as group:
            loading = group.create_task(go_on())
            yield
            loading.cancel()

    async def voting(self, voters: int) -> dict[str, Any]:
        """Wait for this many voters, including all running masters, and no learners. Return the leader's view."""

        async def promoted() -> dict[str, Any] | None:
            said = [await self.cluster(name) for name in self.masters.running if name in self.masters.urls]
            leading = [one for one in said if one and one["node"] == one["leader"]]
            voting = [master["id"] for one in leading for master in one["masters"] if master["is_voter"]]
            is_whole = len(voting) == voters and len(leading[0]["masters"]) == voters
            return leading[0] if is_whole and all(one and one["node"] in voting for one in said) else None

        return dict(await until(promoted))

    async def settled(self, voters: int) -> dict[str, Any]:
        """Wait as `voting` does, and until all running masters have the same state and index. Return the leader's
        view.
        """

        async def equal() -> dict[str, Any] | None:
            view = await self.voting(voters)
            said = [await self.cluster(name) for name in self.masters.running]
            places = {one and (one["applied_index"], one["digest"], one["leader"]) for one in said}
            return view if len(places) == 1 and None not in places else None

        return dict(await until(equal))

    async def run_ids(self, name: str) -> set[str]:
        """Return the ids of all runs in this master's state."""
        found: set[str] = set()
        cursor = ""
        while True:
            url = f"{self.masters.urls[name]}/api/v1/runs?stale=1&limit=200" + (f"&cursor={cursor}" if cursor else "")
            async with self.session.get(url) as response:
                page = await response.json()
            found |= {run["id"] for run in page["items"]}
            if not (cursor := page["next"]):
                return found

    async def all_is_there(self, voters: int = 3) -> None:
        """Assert that all states are equal and contain every acknowledged run."""
        await self.settled(voters)
        for name in self.masters.running:
            assert self.submitted <= await self.run_ids(name), name


@asynccontextmanager
async def asking(masters: Masters) -> AsyncIterator[Asking]:
    """Yield an authenticated client, and show the masters' logs if the test fails."""
    headers = {"Authorization": f"Bearer {TOKEN}"}
    connector = aiohttp.TCPConnector(force_close=True)
    timeout = aiohttp.ClientTimeout(total=20)
    async with aiohttp.ClientSession(headers=headers, timeout=timeout, connector=connector) as session:
        try:
            yield Asking(masters, session)
        except BaseException:
            for name in masters.urls:
                if (masters.directory / f"{name}.log").exists():
                    print(f"--- {name}\n{masters.log_of(name)[-4000:]}")
            raise


@asynccontextmanager
async def a_group(directory: Path, count: int = 3, **environ: str) -> AsyncIterator[tuple[Masters, Asking]]:
    """Start a cluster of `count` masters and wait for a leader."""
    masters = Masters(directory, count)
    masters.environ |= environ
    try:
        for name in masters.founders:
            masters.serve(name)
        async with asking(masters) as ask:
            await ask.settled(count)
            yield masters, ask
    finally:
        masters.stop_all()

"""Kills masters at seeded random points of history compaction, a vacuum, a rebuild, a backup and a join."""

from __future__ import annotations

import asyncio
import re
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pistage import wire
from pistage.master.state.layout import find_states
from pistage.master.state.page_copy import size_of
from pistage.master.state.snapshots import UNUSED_S
from tests.support import nightly, waiting
from tests.support.e2e.masters import LOAD_PAUSE_S, Asking, Masters, a_group
from tests.support.e2e.processes import until
from tests.support.e2e.state_comparison import read_tables
from tests.support.master.fakes import HELLO_YAML
from tests.support.master.state_files import pad

SETTINGS = {"PISTAGE_COMPACT_AFTER": "0s", "PISTAGE_LOG_ENTRIES_KEPT": "4"}
BRIEF_RUNS_KEPT = 1
ROUNDS = nightly.seeds(1, 3)


class KilledCluster:
    """A cluster under load. Runs of the pipeline Hello must survive, and retention removes those of Brief."""

    def __init__(self, masters: Masters, ask: Asking, seed: int) -> None:
        self.masters, self.ask, self.rng = masters, ask, Random(seed)
        self.cancelled: set[str] = set()

    async def call(self, method: str, path: str, *, on: str | None = None, **options: Any) -> Any:
        """Repeat a request until a master answers it, and return the body."""

        async def answered() -> Any:
            for name in [on] if on else self.masters.founders:
                if await self.ask.cluster(name):
                    async with self.ask.session.request(method, self.masters.urls[name] + path, **options) as response:
                        assert response.status in {200, 201, 202, 503}, await response.text()
                        if response.status != 503:
                            return await response.json()
            return None

        return await until(answered)

    async def cancel_a_run(self, pipeline: str) -> str:
        source, headers = HELLO_YAML.replace("Hello", pipeline).encode(), {"Idempotency-Key": wire.new_id()}
        run = await self.call("POST", "/api/v1/runs", data=source, headers=headers)
        await self.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        return str(run["id"])

    async def add_history(self) -> None:
        self.cancelled.add(await self.cancel_a_run("Hello"))
        await self.cancel_a_run("Brief")
        await self.call("PUT", "/api/v1/retention/Brief", json={"history_runs_max": BRIEF_RUNS_KEPT})  # also applies it

    @asynccontextmanager
    async def load(self) -> AsyncIterator[None]:
        """Add history throughout the block, and finish the last round after it."""
        is_over = False

        async def go_on() -> None:
            while not is_over:
                await self.add_history()
                await asyncio.sleep(LOAD_PAUSE_S)

        async with asyncio.TaskGroup() as group:
            group.create_task(go_on())
            yield
            is_over = True

    async def kill_soon(self, name: str) -> None:
        """Kill a master after a random number of requests to it, and start it again."""
        for _ in range(self.rng.randrange(12)):
            await self.ask.cluster(name)
        assert self.masters.kill(name) == -signal.SIGKILL, f"{name} has exited by itself"
        self.masters.serve(name)

    async def logged(self, name: str, pattern: str) -> None:
        await waiting.until(lambda: re.search(pattern, self.masters.log_of(name)) is not None, 300)

    async def kill_during_a_backup(self) -> None:
        """Start a backup, kill the leader once it has written something, and repeat the backup until it succeeds."""

        async def succeeds() -> bool:
            return (await self.masters.cli("cluster", "backup", "backups"))[0] == 0

        def written() -> set[Path]:
            return set(self.masters.directory.glob("backups/*"))

        leader, before = await self.ask.leader(), written()
        async with asyncio.TaskGroup() as group:
            backup = group.create_task(until(succeeds, 600))
            await waiting.until(lambda: backup.done() or written() != before, 600)
            await self.kill_soon(leader)

    async def is_tidy(self, name: str) -> bool:
        """Return whether a master has compacted its history, removed the old runs and returned its free space."""
        status = await self.call("GET", "/api/v1/cluster?disk=1", on=name)
        sizes = [size_of(path) for path in find_states(self.masters.data(name))]
        is_removed = len(await self.ask.run_ids(name) - self.cancelled) == BRIEF_RUNS_KEPT
        return status["runs_to_compact"] == 0 and is_removed and len(sizes) == 1 and sizes[0] < 6 << 20


async def kill_while_shrinking(cluster: KilledCluster) -> None:
    """Give every state free pages. One master has to rebuild its file, and the others vacuum theirs."""
    masters = cluster.masters
    masters.stop_all()
    legacy = cluster.rng.choice(masters.founders)
    for name in masters.founders:
        pad(*find_states(masters.data(name)), is_legacy=name == legacy, kept=100)
        masters.serve(name)
    async with cluster.load():
        await cluster.logged(legacy, "rebuilding |fetching a snapshot")
        for name in sorted(masters.founders, key=lambda name: name != legacy):
            await cluster.kill_soon(name)
        await cluster.ask.voting(3)


async def kill_while_copying(cluster: KilledCluster) -> None:
    """Kill a joining master and the leader during the download, and then the leader during backups."""
    masters, joiner = cluster.masters, cluster.masters.add()
    code, said = await masters.offline("join", joiner)
    assert code == 0, said
    async with cluster.load():
        leader = await cluster.ask.leader()
        masters.serve(joiner)
        await cluster.logged(joiner, "fetching a snapshot")
        for name in cluster.rng.sample([joiner, leader], 2):
            await cluster.kill_soon(name)
        for _ in range(ROUNDS):
            await cluster.kill_during_a_backup()
        await cluster.ask.voting(4)


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 8)))
async def test_killed_masters_lose_nothing_and_agree(tmp_path: Path, seed: int) -> None:
    async with a_group(tmp_path, **SETTINGS) as (masters, ask):
        cluster = KilledCluster(masters, ask, seed)
        for _ in range(3):
            await cluster.add_history()
        await ask.settled(3)
        await kill_while_shrinking(cluster)
        before_backup = set(cluster.cancelled)
        await kill_while_copying(cluster)

        masters.stop_all()  # a start verifies the checksum of every page
        for name in masters.urls:
            masters.serve(name)
        await cluster.add_history()
        await ask.settled(4)
        for name in masters.urls:
            # A follower keeps the files of an interrupted rebuild for UNUSED_S, like a download that it may resume.
            await until(partial(cluster.is_tidy, name), UNUSED_S + 300)
        await ask.settled(4)
        for run_id in sorted(cluster.cancelled):
            runs = [await cluster.call("GET", f"/api/v1/runs/{run_id}?stale=1", on=name) for name in masters.urls]
            assert all(run == runs[0] for run in runs)
            assert [runs[0]["state"], *(task["state"] for task in runs[0]["tasks"])] == ["cancelled"] * 2
        assert not [name for name in masters.urls if re.search("is damaged|CRITICAL", masters.log_of(name))]

        code, _, said = await masters.cli("cluster", "restore", "backups", "--trial", "--data-dir", "restored")
        assert code == 0, said
        assert before_backup <= {run["id"] for run in read_tables(*find_states(tmp_path / "restored"))["run"]}

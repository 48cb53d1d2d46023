"""Creates the clusters of `scripts/bench history`, or finds them in a kept directory.

The seed is a cluster with a few real runs of the realistic pipeline, started by pushes to a fake GitLab. An aged cluster
is a copy of the seed, to which `history_aging` has added copies of those runs.
"""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

from benches.groups import running
from benches.history_aging import History, add_history, history_of, open_state
from benches.history_cluster import NODE_IDS, KeptCluster, until
from benches.pipeline import realistic_pipeline
from pistage.master.state.layout import MasterPath
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge

REPOSITORY = "shop"
_PATH = "company/shop"


class Fixtures:
    """The clusters in one directory. A cluster is complete once its `facts.json` exists."""

    def __init__(self, directory: Path, real_runs: int) -> None:
        self.directory, self._real_runs = directory, real_runs

    async def seed_facts(self) -> dict[str, Any]:
        """Return the ids of the real runs as `models`, and the bytes of one run before and after compaction."""
        if not (file := self.directory / "seed" / "facts.json").exists():
            file.write_text(json.dumps(await self._run_seed(self.empty("seed"))))
        return dict(json.loads(file.read_text()))

    async def aged(self, history: History) -> KeptCluster:
        """Return a stopped cluster with at least this history, and print what it holds."""
        models = (await self.seed_facts())["models"]
        name = f"aged-{history.runs}-{history.logs}-{history.artifacts}"
        if not (file := self.directory / name / "facts.json").exists():
            started, cluster = time.monotonic(), self.empty(name)
            for node in range(cluster.nodes):
                shutil.copytree(self.directory / "seed" / str(node), cluster.data_dir(node))
            shutil.copy(self.directory / "seed" / NODE_IDS, cluster.directory)
            add_history(cluster, models, history)
            file.write_text(json.dumps({"aging_s": time.monotonic() - started}))
            print(f"  aged in {time.monotonic() - started:.0f} s")
        cluster = KeptCluster(self.directory / name)
        print(f"  cluster: {history_of(cluster)}; state of {cluster.state(0).stat().st_size / 1e6:,.0f} MB")
        return cluster

    async def released(self, program: Path, runs: int) -> KeptCluster:
        """Return a new stopped cluster that an earlier release wrote. Only its one real run has logs."""
        cluster = self.empty("released")
        cluster.earlier = dict.fromkeys(range(cluster.nodes), program)
        async with _a_repository(cluster) as push, running(cluster), cluster.an_agent(program):
            model = await push()
            await cluster.check_digests()
        add_history(cluster, [model], History(runs, 0, 0))
        print(f"  cluster: {history_of(cluster)}; state of {cluster.state(0).stat().st_size / 1e6:,.0f} MB")
        return cluster

    def empty(self, name: str, *, nodes: int = 3) -> KeptCluster:
        """Return a stopped cluster without data, in place of any earlier one of that name."""
        shutil.rmtree(self.directory / name, ignore_errors=True)
        return KeptCluster(self.directory / name, nodes=nodes)

    async def _run_seed(self, cluster: KeptCluster) -> dict[str, Any]:
        """Run the pipeline for real. The first run is not measured, because it also stores what all runs share."""
        async with _a_repository(cluster) as push:
            async with running(cluster), cluster.an_agent():
                await push()
                await until(lambda: _are_logs_compressed(cluster), every_s=0.5)
                await cluster.compacted()
            first = _row_bytes(cluster)
            cluster.compact_after = "24h"
            async with running(cluster), cluster.an_agent():
                models = [await push() for _ in range(self._real_runs)]
                await until(lambda: _are_logs_compressed(cluster), every_s=0.5)
                await cluster.check_digests()
            before = _row_bytes(cluster)
            # Trim the Raft log. Otherwise a new master would replay it, and miss the runs that aging adds to the state.
            cluster.compact_after, cluster.flags = "1s", ["--log-entries-kept", "20"]
            async with running(cluster):
                await cluster.compacted()
                await cluster.check_digests()
        sizes = {"before": before - first, "after": _row_bytes(cluster) - first}
        return {"models": models} | {name: size / len(models) for name, size in sizes.items()}


@asynccontextmanager
async def _a_repository(cluster: KeptCluster) -> AsyncIterator[Callable[[], Awaitable[str]]]:
    """Yield a function that pushes a commit, waits for its green status, and returns the id of its run."""
    file = json.dumps({"on": "push"} | realistic_pipeline())
    async with a_forge(FakeGitLab, cluster.directory / "forge") as forge:

        async def push() -> str:
            if not forge.repositories:
                await forge.add_repository(_PATH)
                await cluster.fetch("/forges/git", "PUT", forge.body)
                await cluster.fetch(f"/repositories/{REPOSITORY}", "PUT", {"forge": "git", "path": _PATH})
            commit = await forge.push(_PATH, {".pistage/ci.yaml": file, "version": str(time.time())})

            async def runs() -> Any:
                return (await cluster.get(f"/runs?repository={REPOSITORY}&commit={commit}"))["items"]

            async def is_green() -> bool:
                return any(one["state"] == "success" for one in (await forge.statuses(_PATH, commit)).values())

            await cluster.succeeded(run_id := (await until(runs))[0]["id"])
            await until(is_green)
            return str(run_id)

        yield push


def _row_bytes(cluster: KeptCluster) -> int:
    """Return the bytes of all rows and index entries. Whole pages would be too coarse for a few runs."""
    with closing(open_state(cluster.state(0))) as db:
        return int(db.execute("SELECT SUM(pgsize - unused) FROM dbstat").fetchone()[0])


async def _are_logs_compressed(cluster: KeptCluster) -> bool:
    stores = (MasterPath.OUTPUT.within(cluster.data_dir(node)) for node in range(cluster.nodes))
    return not any(path.is_dir() for store in stores for path in store.glob("*/*"))

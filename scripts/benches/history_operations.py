"""The parts of `scripts/bench history` that operate an aged cluster: backup, join, restore and upgrade."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benches.groups import running
from benches.history_aging import History, add_history, oldest_run
from benches.history_cluster import FAILURES, KeptCluster, under_load, until
from benches.history_fixtures import Fixtures
from benches.history_options import HistoryOptions
from benches.rounds import show, timed
from pistage.master.state.layout import MasterPath

_DETAILS = ("", "/events", "/plan", "/source", "/tests", "/artifacts")
_FILES = ("/logs?task=build", "/artifacts/build/app")


async def backup(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Compare a nightly backup of the aged cluster with the first backup of a cluster that has only the new runs."""
    new, models = History.complete(options.new_runs), (await fixtures.seed_facts())["models"]
    young, aged = await fixtures.aged(new), await fixtures.aged(options.history)
    first, nightly, state = [], [], []
    with _scratch(fixtures) as scratch:
        async with running(aged):
            taken = await aged.cli("cluster", "backup", scratch / "nightly")
        print(f"  first backup of the aged cluster: {taken:.1f} s, {_megabytes(scratch / 'nightly'):,} MB")
        for _ in range(options.rounds):
            add_history(aged, models, new, is_recent=True)
            before = _megabytes(scratch / "nightly")
            async with running(young, aged):
                first.append(await young.cli("cluster", "backup", scratch / "first"))
                nightly.append(await aged.cli("cluster", "backup", scratch / "nightly"))
                state.append(await aged.cli("cluster", "snapshot", scratch / "state"))
            sizes = (_megabytes(scratch / "first"), _megabytes(scratch / "nightly") - before)
            print("  written: first backup {:,} MB, nightly backup {:,} MB".format(*sizes))
            shutil.rmtree(scratch / "first")
            (scratch / "state").unlink()
    results = {
        "first backup of the new runs": first,
        "nightly backup": nightly,
        "one copy of the state": state,
        "nightly, less that copy": [one - other for one, other in zip(nightly, state, strict=True)],
    }
    show(f"  backups after {options.new_runs:,} new runs (target for the last row ≤ 2)", "s", results)


async def join(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Replace the state of a follower under load, and compare that with copying the state. Its logs stay in place."""
    cluster = await fixtures.aged(options.history)
    copies, joins = [], []
    with _scratch(fixtures) as scratch:
        async with running(cluster), under_load(cluster):
            for _ in range(options.rounds):
                node = await _stop_follower(cluster)
                copies.append(await _copy(cluster.state(node), scratch / "copy"))
                joins.append(await _join(cluster, node))
    show("  a join under load, until the master votes (target ≤ 3)", "s", {"cp and sync": copies, "join": joins})


async def operations(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Under load: back up, replace a master that lost its disk, and restore elsewhere. Check the answers each time."""
    cluster, restored = await fixtures.aged(options.history), fixtures.empty("restored", nodes=1)
    with_files = [(await fixtures.seed_facts())["models"][0], oldest_run(cluster, has_files=True)]
    paths = _paths([oldest_run(cluster), *with_files], _DETAILS) + _paths(with_files, _FILES)
    with _scratch(fixtures) as scratch:
        async with running(cluster), under_load(cluster):
            expected = await _answers(cluster, paths)
            taken = await cluster.cli("cluster", "backup", scratch / "backups")
            print(f"  backup: {taken:.1f} s, {_megabytes(scratch / 'backups'):,} MB")
            await _replace_disk(cluster)
            await _check(cluster, expected, "with the new master as the leader")
            taken = await restored.cli("cluster", "restore", scratch / "backups", "--trial", *restored.settings(0))
            print(f"  test restore, which reads all data: {taken:.1f} s")
            async with running(restored):
                await _check(restored, expected, "on the restored master")
    shutil.rmtree(restored.directory)


async def upgrade(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Under load, upgrade the masters in turn from an earlier release. Then upgrade the agent, and await compaction."""
    assert options.release is not None
    cluster = await fixtures.released(options.release, options.upgrade_runs)
    real = oldest_run(cluster, has_files=True)
    paths = _paths([oldest_run(cluster), real], _DETAILS) + _paths([real], _FILES)
    before = cluster.state(0).stat().st_size
    async with running(cluster):
        expected = await _answers(cluster, paths)
        async with under_load(cluster, options.release):
            leader = await cluster.leader()
            for node in sorted(range(cluster.nodes), key=lambda node: node == leader):
                cluster.stop(node)
                del cluster.earlier[node]
                taken = await timed(partial(_start, cluster, node))
                print(f"  master {node} is upgraded and has caught up after {taken:.1f} s")
                await _check(cluster, expected, f"with {len(cluster.earlier)} masters of the release")
            upgraded = time.monotonic()
        async with under_load(cluster):
            await _check(cluster, expected, "with the upgraded agent")
        await cluster.compacted()
        print(f"  all runs are compacted {time.monotonic() - upgraded:.0f} s after the last upgrade")
        await _check(cluster, expected, "after compaction")
        await cluster.check_digests()
    print(f"  state.db: {before / 1e6:,.0f} MB before, {cluster.state(0).stat().st_size / 1e6:,.0f} MB at that moment")
    shutil.rmtree(cluster.directory)


async def _stop_follower(cluster: KeptCluster) -> int:
    node = (await cluster.leader() + 1) % cluster.nodes
    await asyncio.to_thread(cluster.stop, node)
    return node


async def _copy(source: Path, target: Path) -> float:
    """Return the seconds that `cp` and `sync` take, and delete the copy."""
    script = ["sh", "-c", 'cp --reflink=never "$0" "$1" && sync "$1"', source, target]
    taken = await timed(lambda: asyncio.to_thread(subprocess.run, script, check=True))
    await asyncio.to_thread(target.unlink)
    return taken


async def _start(cluster: KeptCluster, node: int) -> None:
    """Start a master, and wait until it votes and has applied as much of the log as another master."""

    async def has_caught_up() -> bool:
        with suppress(*FAILURES):
            theirs, own = await cluster.cluster((node + 1) % cluster.nodes), await cluster.cluster(node)
            voters = {master["id"] for master in theirs["masters"] if master["is_voter"]}
            return own["node"] in voters and own["applied_index"] >= theirs["applied_index"]
        return False

    cluster.start(node)
    await until(has_caught_up)


async def _join(cluster: KeptCluster, node: int) -> float:
    """Join a stopped master as a new member, and return the seconds until it votes and has applied the log."""
    former_bytes, started = cluster.state((node + 1) % cluster.nodes).stat().st_size, time.perf_counter()
    await cluster.cli("cluster", "join", "--replace", *cluster.settings(node))
    await _start(cluster, node)
    taken = time.perf_counter() - started
    if min(cluster.state(one).stat().st_size for one in range(cluster.nodes)) < former_bytes / 2:
        raise SystemExit("the new master did not receive the aged state; delete --directory and age it again")
    for entry in (MasterPath.BEFORE_JOIN, MasterPath.BEFORE_RESTORE):
        for path in entry.find(cluster.data_dir(node)):
            await asyncio.to_thread(shutil.rmtree, path)
    return taken


async def _replace_disk(cluster: KeptCluster) -> None:
    """Replace a follower with an empty master, wait until that master has the logs again, and make it the leader."""
    node = await _stop_follower(cluster)
    logs = MasterPath.OUTPUT.within(cluster.data_dir(node))
    missing = {path.parent for path in logs.glob("*/index")}
    count = len(missing)
    await asyncio.to_thread(shutil.rmtree, cluster.data_dir(node))

    async def has_logs() -> bool:
        missing.difference_update([path for path in missing if (path / "index").exists()])
        return not missing

    started = time.perf_counter()
    print(f"  a master with an empty disk votes after {await _join(cluster, node):.1f} s")
    await until(has_logs, every_s=1)
    print(f"  it has received logs of all {count:,} runs after {time.perf_counter() - started:.1f} s")
    await cluster.cli("cluster", "transfer", cluster.urls[node])


def _paths(run_ids: Sequence[str], pages: Sequence[str]) -> list[str]:
    return [f"/runs/{run_id}{page}" for run_id in run_ids for page in pages]


async def _answers(cluster: KeptCluster, paths: Sequence[str]) -> dict[str, Any]:
    answers: dict[str, Any] = {}
    for path in paths:
        answers[path] = await cluster.fetch(path)
        with suppress(ValueError):
            answers[path] = json.loads(answers[path])
        if isinstance(answers[path], dict):
            answers[path].pop("applied_index", None)  # it describes the master, not the run
    return answers


async def _check(cluster: KeptCluster, expected: dict[str, Any], when: str) -> None:
    for path, answer in (await _answers(cluster, list(expected))).items():
        if difference := _difference(expected[path], answer):
            raise SystemExit(f"GET {path} has changed {when}: {difference}")
    print(f"  {len(expected)} answers are unchanged {when}")


def _difference(old: Any, new: Any) -> str:
    """Describe the first difference between two answers, or return "". A newer version may add fields."""
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() <= new.keys():
        parts = [(key, old[key], new[key]) for key in old]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        parts = list(zip(range(len(old)), old, new, strict=True))
    else:
        return "" if old == new else f" was {old!r:.300}, and is {new!r:.300}"
    return next((f".{key}{found}" for key, one, other in parts if (found := _difference(one, other))), "")


@contextmanager
def _scratch(fixtures: Fixtures) -> Iterator[Path]:
    with TemporaryDirectory(dir=fixtures.directory, prefix="scratch-") as name:
        yield Path(name)


def _megabytes(directory: Path) -> int:
    """Return the disk usage of a directory, in which hard links count once."""
    return int(subprocess.check_output(["du", "-s", "--block-size=1000000", directory]).split()[0])

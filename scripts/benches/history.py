"""What a long history costs: disk, idle CPU, pages, backups, joins and memory, each beside a baseline in the same run.

Aged clusters hold copies of a few real runs. With --directory they are kept, one for each combination of --runs, --logs
and --artifacts, and later commands reuse them. Delete that directory after a change of the schema.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from statistics import median
from urllib.parse import quote

from benches.groups import TOKEN, running
from benches.history_aging import History, history_of, oldest_run
from benches.history_cluster import KeptCluster
from benches.history_fixtures import REPOSITORY, Fixtures
from benches.history_memory import memory
from benches.history_operations import backup, join, operations, upgrade
from benches.history_options import HistoryOptions
from benches.load import ask, request, spread
from benches.pipeline import TASKS
from benches.programs import add_earlier_options
from benches.rounds import Call, add_parts, in_turn, show, timed

#: `{new}` is a real run, and `{old}` is the oldest copy.
_PAGES = (
    "/api/v1/runs",
    "/api/v1/runs?state=failed",
    "/api/v1/runs?name_part=absent",
    "/api/v1/runs?owner=absent",
    "/api/v1/runs?waiting=true",
    f"/api/v1/runs?repository={REPOSITORY}&branch=main",
    *(f"/api/v1/runs/{{new}}{page}" for page in ("", "/logs?task=build", "/artifacts", "/tests")),
    *(f"/api/v1/runs/{{old}}{page}" for page in ("", "/events", "/plan", "/source", "/why", "/tests")),
    "/api/v1/logs?grep=compiled&limit=100",
    "/api/v1/statistics",
    "/api/v1/statistics/{pipeline}",
    "/api/v1/pipelines?name={pipeline}",
    f"/api/v1/repositories/{REPOSITORY}/heads",
    *(f"/api/v1/{page}" for page in ("repositories", "retention", "projects", "queues", "caches", "approvals")),
    *(f"/api/v1/{page}" for page in ("environments", "agents", "audit", "cluster?each=1")),
    "/metrics",
)
_COMMANDS = ("ps", "show {old}", "logs {new}", "stats", "retention ls", "cluster status")
_REQUESTS_PER_ROUND = 3


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    parser.add_argument("--directory", type=Path, help="where to keep the clusters (default: a temporary directory)")
    for flag, default, text in (
        ("--real-runs", 3, "real runs that are measured and copied"),
        ("--runs", 180_000, "runs in the aged cluster"),
        ("--logs", 2_000, "how many of them still have logs; backups, restores and joins copy 2 MB for each"),
        ("--artifacts", 12_000, "artifacts in the aged cluster"),
        ("--baseline-runs", 1_000, "pages: runs in the baseline cluster"),
        ("--new-runs", 2_000, "backup: runs between two backups"),
        ("--idle-seconds", 60, "idle: length of a round"),
        ("--warm-up-seconds", 60, "idle: time before the first round, in which masters index new artifacts"),
        ("--small-runs", 80_000, "memory: runs of one or a few tasks to submit"),
        ("--upgrade-runs", 2_000, "upgrade: runs in the earlier release's cluster"),
    ):
        parser.add_argument(flag, type=int, default=default, metavar="N", help=f"{text} (default: {default:,})")
    add_earlier_options(parser)


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    fixtures = Fixtures((arguments.directory or directory).absolute(), arguments.real_runs)
    options = HistoryOptions.of(arguments)
    for part in arguments.parts:
        print(f"{part}:")
        taken = await timed(partial(PARTS[part], fixtures, options))
        print(f"  the part took {taken:.0f} s")


async def size(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Print the bytes of one finished run: from the real runs, and from the file of the aged state."""
    facts, cluster = await fixtures.seed_facts(), await fixtures.aged(options.history)
    before, after, models = facts["before"], facts["after"], facts["models"]
    print(f"  rows and indexes of a real run, mean of {len(models)}: {before / 1e3:.1f} KB before compaction,")
    print(f"    {after / 1e3:.1f} KB after, ratio {after / before:.3f}")
    seed = KeptCluster(fixtures.directory / "seed")
    grown = cluster.state(0).stat().st_size - seed.state(0).stat().st_size
    print(
        f"  state.db of the aged cluster: {grown / (history_of(cluster).runs - history_of(seed).runs) / 1e3:.1f} KB a run (target ≤ 20)"
    )
    for node in range(seed.nodes):
        logs = [path for model in models for path in (seed.data_dir(node) / "logs" / model).glob("*")]
        blocks = list((seed.data_dir(node) / "files").glob("??/*"))
        logs_mb, blocks_mb = (sum(path.stat().st_blocks for path in paths) * 512 / 1e6 for paths in (logs, blocks))
        print(
            f"  master {node}, on disk for a real run: logs {logs_mb / len(models):.2f} MB in "
            f"{len(logs) / len(models):.0f} files, artifacts {blocks_mb / (len(models) + 1):.2f} MB"
        )


async def idle(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Measure both clusters during the same seconds."""
    clusters = {"empty": fixtures.empty("empty"), "aged": await fixtures.aged(options.history)}
    for cluster in clusters.values():
        cluster.election_timeout, cluster.compact_after = None, "10m"  # the defaults, because timers are the baseline
    used: dict[str, list[float]] = {name: [] for name in clusters}
    started = time.monotonic()
    async with running(*clusters.values()):
        print(f"  ready after {time.monotonic() - started:.1f} s and {clusters['aged'].cpu_s():.1f} s of CPU")
        await asyncio.sleep(options.warm_up_s)
        so_far = ", ".join(f"{name} {cluster.cpu_s():.1f} s" for name, cluster in clusters.items())
        print(f"  CPU until the end of {options.warm_up_s} s of warm-up: {so_far}")
        for _ in range(options.rounds):
            before = {name: cluster.cpu_s() for name, cluster in clusters.items()}
            await asyncio.sleep(options.idle_s)
            for name, cluster in clusters.items():
                used[name].append(cluster.cpu_s() - before[name])
    title = f"  CPU of three idle masters a minute, in rounds of {options.idle_s} s (target ≤ 1.5)"
    show(title, "ms", used, scale=60_000 / options.idle_s, digits=0)
    ratios = ", ".join(f"{aged / empty:.2f}" for empty, aged in zip(*used.values(), strict=True))
    print(f"  ratio of each round: {ratios}; of all together: {sum(used['aged']) / sum(used['empty']):.2f}")


async def pages(fixtures: Fixtures, options: HistoryOptions) -> None:
    """Time the requests behind the console's pages, and commands, on both clusters in turn."""
    clusters = [await fixtures.aged(History.complete(options.baseline_runs)), await fixtures.aged(options.history)]
    new = (await fixtures.seed_facts())["models"][0]
    oldest = [oldest_run(cluster) for cluster in clusters]
    print(f"  {'':<52} {'baseline ms':>11} {'aged ms':>9}  ratio")
    ratios = {}
    async with running(*clusters):
        urls, names = [], []
        for cluster, old in zip(clusters, oldest, strict=True):
            run = await cluster.get(f"/runs/{old}")
            if sum(bool(task["attempts"]) for task in run["tasks"]) != TASKS:
                raise SystemExit(f"the copied run {old} lacks tasks: update history_aging.py for the schema")
            urls.append(cluster.urls[await cluster.leader()])
            names.append({"new": new, "old": old, "pipeline": quote(run["name"], safe="")})
        for page in _PAGES:
            raws = [request("GET", page.format(**own), token=TOKEN) for own in names]
            calls = {url: partial(timed, partial(ask, url, raw, 60)) for url, raw in zip(urls, raws, strict=True)}
            ratios[page] = await _compare(page, calls, _REQUESTS_PER_ROUND * options.rounds)
        for command in _COMMANDS:
            pairs = zip(urls, clusters, names, strict=True)
            calls = {url: partial(cluster.cli, *command.format(**own).split()) for url, cluster, own in pairs}
            ratios[command] = await _compare(f"pistage {command}", calls, options.rounds)
    worst = max(ratios, key=ratios.__getitem__)
    print(f"  {len(ratios)} pages and commands: ratios {spread(ratios.values(), 2)}; highest: {worst} (target ≤ 2)")


async def _compare(label: str, calls: Mapping[str, Call[float]], rounds: int) -> float:
    """Print one row, and return the median ratio. The first round is included, because users also meet cold caches."""
    baseline, aged = (await in_turn(calls, rounds, pause_s=0)).values()
    ratios = [one / other for one, other in zip(aged, baseline, strict=True)]
    print(f"  {label:<52} {median(baseline) * 1000:11.1f} {median(aged) * 1000:9.1f}  {spread(ratios, 2)}")
    return median(ratios)


#: `memory` is last, because it leaves its small runs in the aged cluster.
PARTS = {part.__name__: part for part in (size, idle, pages, backup, join, operations, upgrade, memory)}

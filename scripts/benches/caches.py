"""A cache of real npm packages: a hit, an unchanged save, and the upload after a change. Needs `scripts/engine start`.

The same tree is also provided as an artifact with `touch: false`. Only root's agents mount trees; others copy them.
The baselines are the machine's own `tar` and `find`, outside any container. Keep TMPDIR on the engine's file system.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, ServedPistage, a_pistage
from benches.groups import TOKEN, process_cpu_s
from benches.load import ask, request, spread
from benches.logs_cluster import IMAGE
from benches.rounds import add_parts, in_turn, show, timed
from pistage.wire import codecs

_RUNTIMES = ("docker", "oci")
_DEPENDENCIES = "react-scripts@5.0.1"
_ANY_TRIPLES, _LARGE_TRIPLES = 7, 3
_WAIT_S = 600.0


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, _RUNTIMES)
    parser.add_argument("--tree", type=Path, help=f"a node_modules directory (default: npm installs {_DEPENDENCIES})")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure hits and unchanged saves on each runtime, and then uploads on the last one."""
    tree = (arguments.tree or await _install(directory / "project")).absolute()
    samples = _draw_packages(tree)
    (archives := directory / "archives").mkdir()
    later = [f"--exclude=./{name}" for names in samples.values() for name in names]
    await _call("tar", "-cf", archives / "tree.tar", "--format=posix", *later, "-C", tree, ".")
    for runtime in arguments.parts:
        async with a_pistage(directory / runtime, runtime, flags=("--bind-paths", str(archives))) as served:
            cache = _Cache(served, archives)
            saved_s = (await cache.run("mkdir node_modules; tar -xf /archives/tree.tar -C node_modules"))["cache_save"]
            print(f"{runtime}: the first save took {saved_s:.2f} s and stored {cache.stored_bytes() / 1e6:.1f} MB")
            await _measure_hits(cache, directory / "unpacked", arguments.n)
            if runtime == arguments.parts[-1]:
                await _measure_uploads(cache, tree, samples)


class _Cache:
    """Runs a pipeline whose second step caches node_modules. The first step only starts the container."""

    def __init__(self, served: ServedPistage, archives: Path) -> None:
        self.served, self.archives = served, archives

    async def run(self, script: str) -> dict[str, float]:
        """Return the seconds of each phase, and the agent's CPU seconds as `cpu`."""
        steps = [{"run": "true"}, {"run": script, "cache": {"paths": ["node_modules"], "key": "npm"}}]
        return await self._run_tasks({"main": {"workspace": "shared", "steps": steps}})  # as with a checkout

    async def pass_on(self) -> dict[str, float]:
        """Return the phases of a task that receives the tree as an artifact, whose digest is always the same."""
        unpack = "mkdir node_modules; tar -xf /archives/tree.tar -C node_modules"
        unpack += "; find node_modules ! -type f -exec touch -h -t 200101010000 {} +"  # BusyBox restores no others
        install = {"run": unpack, "artifacts": {"modules": {"paths": "node_modules", "touch": False}}}
        main = {"needs": "install", "files": ["install.modules"], "steps": [{"run": "test -d node_modules"}] * 2}
        return await self._run_tasks({"install": install, "main": main})

    async def _run_tasks(self, tasks: Mapping[str, object]) -> dict[str, float]:
        volumes = [f"{self.archives}:/archives:ro"]
        body = json.dumps({"name": "Cache", "image": IMAGE, "volumes": volumes, "tasks": tasks})
        url, cpu_s = self.served.url, process_cpu_s(self.served.agent_pid)
        run_id = self.served.id_in(await ask(url, request("POST", "/api/v1/runs", body.encode(), token=TOKEN), _WAIT_S))
        await self.served.succeeded(CONTAINER, run_id)
        *_, task = json.loads(await ask(url, request("GET", f"/api/v1/runs/{run_id}", token=TOKEN), _WAIT_S))["tasks"]
        if "the cache npm" in json.dumps(task):
            raise SystemExit(f"the cache failed: {task['attempts']}")
        phases = {phase["name"]: phase["duration_s"] for phase in task["phases"]}
        return phases | {"cpu": process_cpu_s(self.served.agent_pid) - cpu_s}

    def stored_bytes(self) -> int:
        """Return the size of the master's blocks, which it stores exactly as they were uploaded."""
        return sum(path.stat().st_size for path in self.served.master.directory.glob("*/files/??/*"))


async def _measure_hits(cache: _Cache, unpacked: Path, rounds: int) -> None:
    async def bare() -> dict[str, float]:
        unpacked.mkdir()
        restore_s = await timed(partial(_call, "tar", "-xf", cache.archives / "tree.tar", "-C", unpacked))
        save_s = await timed(partial(_call, "find", unpacked, "-ls"))
        files = sum(len(names) for _, _, names in os.walk(unpacked))
        await asyncio.to_thread(shutil.rmtree, unpacked)
        return {"cache_restore": restore_s, "downloads": restore_s, "cache_save": save_s, "files": files}

    ways = {"bare": bare, "cache": partial(cache.run, "test -d node_modules"), "artifact": cache.pass_on}
    first_s = (await cache.run("true"))["cache_restore"], (await cache.pass_on())["downloads"]
    print(f"  unpacking at the first use took {first_s[0]:.2f} s for the cache and {first_s[1]:.2f} s for the artifact")
    stored = cache.stored_bytes()
    # The pause lets the agent remove the previous workspace.
    results = await in_turn(ways, rounds, pause_s=3.0)
    if cache.stored_bytes() != stored:
        raise SystemExit("an unchanged cache was stored again")
    for way, phase, baseline, title in (
        ("cache", "cache_restore", "tar x", f"a hit of {results['bare'][0]['files']:,} files (target ≤ 0.1)"),
        ("artifact", "downloads", "tar x", "the same files as an artifact (target ≤ 0.1)"),
        ("cache", "cache_save", "find -ls", "saving it unchanged (target ≤ 3)"),
    ):
        bare_s, own_s = ([one[phase] for one in results[name]] for name in ("bare", way))
        show(title, "ms", {baseline: bare_s, "pistage": own_s}, scale=1000)
    print(f"  the agent's CPU for the whole run: {spread((one['cpu'] for one in results['cache']), 2)} s")


async def _measure_uploads(cache: _Cache, tree: Path, samples: Mapping[str, Sequence[str]]) -> None:
    async def uploaded_by(script: str) -> int:
        before = cache.stored_bytes()
        await cache.run(script)
        return cache.stored_bytes() - before

    async def ratio_of(names: Sequence[str]) -> float:
        await _call("tar", "-cf", cache.archives / "added.tar", "-C", tree, "--", *names)
        own = len(codecs.compress(codecs.Codec.ZSTD, (cache.archives / "added.tar").read_bytes()))
        sent = await uploaded_by("tar -xf /archives/added.tar -C node_modules")
        print(f"  {', '.join(names):<72} {own / 1e3:>6.0f} kB, uploaded {sent / 1e3:>6.0f} kB, ratio {sent / own:.2f}")
        return sent / own

    for title, names in samples.items():
        print(f"bytes uploaded after adding three {title}, against their tar file in zstd (target ≤ 3)")
        ratios = [await ratio_of(names[at : at + 3]) for at in range(0, len(names), 3)]
        print(f"  ratio {spread(ratios, 2)}; n={len(ratios)}")
    sent = await uploaded_by("find node_modules -type f -exec touch {} +")
    print(f"new modification times for all files, as after a reinstall: uploaded {sent / 1e3:.0f} kB")


def _draw_packages(tree: Path) -> dict[str, list[str]]:
    """Return two random samples of packages, by their titles. No package is in both."""

    def size_of(name: str) -> int:
        return sum(path.lstat().st_size for path in (tree / name).rglob("*") if not path.is_dir())

    rng, names = random.Random(0), sorted(one.name for one in tree.iterdir() if one.name[0] not in ".@")
    ordinary = rng.sample(names, 3 * _ANY_TRIPLES)
    largest = sorted((name for name in names if name not in ordinary), key=size_of)[-len(names) // 10 :]
    return {"packages of any size": ordinary, "of the largest tenth": rng.sample(largest, 3 * _LARGE_TRIPLES)}


async def _install(project: Path) -> Path:
    project.mkdir()
    quiet = ("--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error")
    await _call("npm", "install", "--prefix", project, "--legacy-peer-deps", *quiet, _DEPENDENCIES)
    return project / "node_modules"


async def _call(*words: str | Path) -> None:
    process = await asyncio.create_subprocess_exec(*words, stdout=subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit(f"{shlex.join(map(str, words))} failed")

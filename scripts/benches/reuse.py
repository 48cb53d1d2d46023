"""`scripts/bench reuse`: what hits cost beside a container step, and the keys of a large commit beside its listing."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benches.contestants import CONTAINER, ServedPistage, a_pistage
from benches.groups import TOKEN, Pistage
from benches.load import ask, request, spread
from benches.logs_cluster import IMAGE
from benches.rounds import Call, in_turn, parts_of, show, timed
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.settings import Repository
from pistage.errors import Code, PistageError
from pistage.master.repositories.history import CommitHistory
from pistage.master.repositories.polling import PollContext
from pistage.master.reuse.contents import ContentDigests, Patterns

_PARTS = ("hits", "keys", "artifacts")
_TASKS = 20
_FILES_OF_DIRECTORY = 25
_TICK_S = 0.001
_FLOOR = "git ls-tree -r"
#: The `reuse.paths` of the tasks of a run. The last makes each task match every file of the commit.
_SELECTIONS: Mapping[str, Sequence[Patterns]] = {
    "reuse: true": [("**",)],
    "20 tasks, directories": [(f"p{n}", "p0/d0") for n in range(_TASKS)],
    "20 tasks, pN/**/*.c and !": [(f"p{n}/**/*.c", f"p{n}/**/*.h", "!**/test_*") for n in range(_TASKS)],
    "1 task, **/*.c and !": [("**/*.c", "**/*.h", "!**/test_*")],
    "20 tasks, pN and **/*.h": [(f"p{n}", "**/*.h") for n in range(_TASKS)],
}


def add_options(parser: argparse.ArgumentParser) -> None:
    """The options of `reuse`; `--parts` is shared with `raft`, and `--megabytes` with `artifacts`."""
    parser.add_argument("--files", type=int, default=100_000, help="reuse: files of the commit")


async def reuse(directory: Path, rounds: int, arguments: argparse.Namespace) -> None:
    """The parts, one after the other."""
    parts = parts_of("reuse", arguments.parts, _PARTS)
    if "hits" in parts:
        await _hits(directory / "hits", rounds)
    if "keys" in parts:
        await _keys(directory / "keys", rounds, arguments.files)
    if "artifacts" in parts:
        await _artifacts(directory / "artifacts", rounds, arguments.megabytes)


# --- runs in which all tasks hit --------------------------------------------------------------------------------------


async def _hits(directory: Path, rounds: int) -> None:
    """The agent stays connected, so the leader asks it about the image before a hit."""
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.support.git.server import a_git_server  # noqa: PLC0415 - the tests' own

    task = {"image": IMAGE, "reuse": True, "run": "true"}
    apart = {f"t{n}": task for n in range(_TASKS)}
    chain = {f"t{n}": task | ({"needs": f"t{n - 1}"} if n else {}) for n in range(_TASKS)}
    of_parts = {f"t{n}": task | {"reuse": {"paths": [f"p{n}"]}} for n in range(_TASKS)}
    async with a_pistage(directory, "docker") as served, a_git_server(directory / "git") as git:
        tree, numbers = git.repository("shop"), itertools.count()
        pipeline = json.dumps({"name": "CI", "on": {"manual": True}, "uses": of_parts})
        tree.commit({".pistage/ci.yaml": pipeline} | {f"p{n}/file": str(n) for n in range(_TASKS)})
        await _call(served, "PUT", "repositories/shop", {"url": f"{git.url}/shop", "poll_s": 3600})
        of_commit = partial(_run, served, "repositories/shop/runs", {"pipeline": "CI"})

        async def of_new_commit(*, hits: int = _TASKS) -> float:
            return await of_commit(hits=hits, commit=tree.commit({"README": str(next(numbers))}))

        runs = {
            "20 independent hits": partial(_run, served, "runs", {"name": "Apart", "uses": apart}),
            "a chain of 20 hits": partial(_run, served, "runs", {"name": "Chain", "uses": chain}),
            "20 hits of a known commit": of_commit,
        }
        for run in runs.values():
            await run(hits=0)
        calls = {"one container step": partial(served.by_api, CONTAINER), **runs}
        results = await in_turn(calls | {"20 hits of a new commit": of_new_commit}, rounds)
    show("a run by API, from its submission to its result (target: ratio ≤ 0.5)", "ms", results, scale=1000, digits=0)


async def _run(served: ServedPistage, route: str, body: object, *, hits: int = _TASKS, commit: str = "") -> float:
    """Seconds until the run has succeeded. SystemExit unless it has so many hits, and is of `commit` if given."""
    began = time.perf_counter()
    run_id = (await _call(served, "POST", route, body))["id"]
    await served.succeeded(CONTAINER, run_id)
    took_s = time.perf_counter() - began
    run = await _call(served, "GET", f"runs/{run_id}")
    found = [task["reuse"] for task in run["tasks"]]
    if sum(one["is_hit"] for one in found) != hits or (commit and run["git"]["commit"] != commit):
        raise SystemExit(f"expected {hits} hits of the commit {commit or None}, found {found} of {run['git']}")
    return took_s


async def _call(served: ServedPistage, method: str, route: str, body: object = None) -> Any:
    raw = request(method, f"/api/v1/{route}", b"" if body is None else json.dumps(body).encode(), token=TOKEN)
    return json.loads(await ask(served.url, raw, 60))


# --- the keys of a large commit ---------------------------------------------------------------------------------------


async def _keys(directory: Path, rounds: int, files: int) -> None:
    """In this process, from a mirror that has the commit, and with no digest remembered."""
    settings = Repository(url="http://127.0.0.1/unused")
    names = dict.fromkeys(("id", "project", "name", "owner", "default_branch"), "main")
    repository = StoredRepository(**names, fence=1, has_heads=True, problem="", settings=settings)
    for_fetches = dict.fromkeys(("replica", "planner", "remotes", "refuse_unless_space"))
    parts = PollContext(**for_fetches, mirrors=directory, mirror_bytes_max=0, free_bytes_min=0)
    commit = _make_mirror(mirror := directory / repository.id, files)

    async def digests(wanted: Sequence[Patterns]) -> None:
        await ContentDigests(None, partial(CommitHistory, parts)).of_commit(repository, commit, wanted)

    words = ["git", "ls-tree", "-r", commit]
    calls = {_FLOOR: partial(asyncio.to_thread, subprocess.check_call, words, cwd=mirror, stdout=subprocess.DEVNULL)}
    for name, wanted in _SELECTIONS.items():
        try:
            await digests(wanted)
        except PistageError as problem:
            if problem.code != Code.TOO_LARGE:
                raise
            print(f"{name} gets no keys: {problem.message}")
        else:
            calls[name] = partial(digests, wanted)
    results = await in_turn({name: partial(_with_stall, call) for name, call in calls.items()}, rounds)
    times = {name: [took_s for took_s, _ in own] for name, own in results.items()}
    show(f"the keys of a commit of {files:,} files (target: ratio ≤ 3)", "ms", times, scale=1000, digits=0)
    print("the longest stall of the event loop meanwhile; that of the first line comes from the machine")
    for name, own in results.items():
        print(f"  {name:<32} {spread((stall_s * 1000 for _, stall_s in own), 1):>28} ms")


def _make_mirror(directory: Path, files: int) -> str:
    """A packed bare repository, and its one commit. No two files have the same content."""
    lines = ["commit refs/heads/main", "committer Ada <ada@example.org> 1700000000 +0000", "data 0"]
    for number in range(files):
        place, name = number // _FILES_OF_DIRECTORY, ("module_%d.c", "module_%d.h", "test_%d.c", "%d.md")[number % 4]
        path = f"p{place % _TASKS}/d{place // _TASKS % 20}/package_{place}/{name % number}"
        lines.append(f"M 644 inline {path}\ndata 8\n{number:08d}")
    subprocess.run(["git", "init", "-q", "--bare", str(directory)], check=True)
    subprocess.run(
        ["git", "fast-import", "--quiet"], cwd=directory, input="\n".join([*lines, ""]), text=True, check=True
    )
    return subprocess.check_output(["git", "rev-parse", "main"], cwd=directory, text=True).strip()


async def _with_stall(call: Call[object]) -> tuple[float, float]:
    """The seconds that it takes, and the longest delay of a timer meanwhile."""
    stall_s = 0.0
    async with asyncio.TaskGroup() as group:
        work = group.create_task(timed(call))
        while not work.done():
            stall_s = max(stall_s, await timed(partial(asyncio.sleep, _TICK_S)) - _TICK_S)
    return work.result(), stall_s


# --- a hit with large artifacts ---------------------------------------------------------------------------------------


async def _artifacts(directory: Path, rounds: int, megabytes: int) -> None:
    """Random bytes, which the store can neither compress nor share."""
    script = f"head -c {megabytes * 1_000_000} /dev/urandom >large"
    body = {"name": "Large", "uses": {"main": {"reuse": True, "artifacts": {"large": "large"}, "run": script}}}
    async with a_pistage(directory, "host") as served:

        async def measure(hits: int) -> dict[str, float]:
            before = await _bytes_of(served)
            took_s = await _run(served, "runs", body, hits=hits)
            await asyncio.sleep(1)  # for whatever follows the result
            after = await _bytes_of(served)
            return {"time, ms": took_s * 1000} | {name: after[name] - before[name] for name in after}

        miss = await measure(0)
        hits = [await measure(1) for _ in range(rounds)]
    print(f"a task with an artifact of {megabytes:,} MB: what its one miss adds, and each hit; n={rounds}")
    for name, value in miss.items():
        print(f"  {name:<32} {value:>15,.0f}   {spread(hit[name] for hit in hits)}")


async def _bytes_of(served: ServedPistage) -> dict[str, int]:
    [project] = (await _call(served, "GET", "projects"))["items"]
    return {"stored bytes of the project": project["used"]["stored_bytes"]} | _bytes_of_master(served.master)


def _bytes_of_master(master: Pistage) -> dict[str, int]:
    """Reads and writes are those of files, even if the page cache serves them."""
    calls = dict(line.split(": ") for line in Path(f"/proc/{master.pid_of(0)}/io").read_text().splitlines())
    on_disk = subprocess.run(["du", "-sb", str(master.directory / "0")], capture_output=True, check=False).stdout
    return {
        "bytes on the master's disk": int(on_disk.split()[0]),
        "bytes that the master reads": int(calls["rchar"]),
        "bytes that the master writes": int(calls["wchar"]),
    }

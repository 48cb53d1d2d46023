"""`scripts/bench checkout`: a second checkout of a repository of 200 MB, beside a fresh `git clone`."""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import subprocess
import time
from collections import defaultdict
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.agent.checkout.checkouts import Checkouts
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.config.services import AgentConfig
from pistage.core.plans.git import Checkout, GitEvent, GitFacts
from pistage.core.plans.plan import Block, Task
from pistage.git.program import run_git
from pistage.wire import Assign, new_id
from pistage.wire.git import CheckoutAccess, GitRemote

_BYTES = 200_000_000
_FILES = 2_000
_CHANGED = 10  # files, by each new commit
_FLOOR = "git clone"
_AUTHOR = {"user.name": "Bench", "user.email": "bench@example.org", "core.compression": "0", "gc.auto": "0"}


async def checkout(directory: Path, rounds: int) -> None:
    """Two repositories of random bytes: in one nine tenths are history, in the other all is in the last commit."""
    for name, generations in (("20 MB of files and 180 MB of history", 10), ("200 MB of files", 1)):
        place = directory / str(generations)
        (origin := place / "origin").mkdir(parents=True)
        await run_git(origin, "init", "-q", "-b", "main")
        size = _BYTES // _FILES // generations
        for _ in range(generations):
            await _commit(origin, _FILES, size)
        await run_git(origin, "repack", "-adq", "--window=0")
        print(f"{name}, {_FILES:,} files; time, its ratio to that of the clone, and the same of the processors' time")
        _show(await _compare(place, origin, size, rounds))
        shutil.rmtree(place)


async def _commit(origin: Path, count: int, size: int) -> str:
    for number in range(count):
        file = origin / str(number % 50) / str(number)
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(os.urandom(size))
    await run_git(origin, "add", "-A", settings=_AUTHOR)
    await run_git(origin, "commit", "-qm", "Change", settings=_AUTHOR)
    return (await run_git(origin, "rev-parse", "HEAD")).decode().strip()


async def _compare(place: Path, origin: Path, size: int, rounds: int) -> dict[str, list[tuple[float, float]]]:
    """The clone reads the repository by `file://`, which is faster than the HTTP of the checkouts."""
    times: dict[str, list[tuple[float, float]]] = defaultdict(list)
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", partial(_answer, origin))
    async with TestServer(application) as server:

        async def access(_: Assign, submodule: str) -> CheckoutAccess:
            return CheckoutAccess(remote=GitRemote(url=str(server.make_url("/origin"))), repository_id="1")

        checkouts, workspace = Checkouts(AgentConfig(data_dir=place / "agent"), access), place / "workspace"
        await _timed(workspace, _put(checkouts, await _commit(origin, _CHANGED, size), workspace))
        for _ in range(rounds):
            commit = await _commit(origin, _CHANGED, size)
            clone = run_git(workspace, "clone", "-q", f"file://{origin}", ".", variables={"GIT_ALLOW_PROTOCOL": "file"})
            times[_FLOOR].append(await _timed(workspace, clone))
            for name in ("checkout of a new commit", "checkout of the same commit"):
                times[name].append(await _timed(workspace, _put(checkouts, commit, workspace)))
    return times


async def _answer(origin: Path, request: web.Request) -> web.Response:
    """Git's protocol 2 over HTTP."""
    is_first = request.method == "GET"
    words = ["git", "upload-pack", "--stateless-rpc", *(["--advertise-refs"] if is_first else []), str(origin)]
    variables = os.environ | {"GIT_PROTOCOL": "version=2"}
    done = await asyncio.to_thread(
        subprocess.run, words, input=await request.read(), env=variables, capture_output=True, check=True
    )
    kind = "advertisement" if is_first else "result"
    return web.Response(body=done.stdout, content_type=f"application/x-git-upload-pack-{kind}")


async def _put(checkouts: Checkouts, commit: str, workspace: Path) -> None:
    task = Task(name="bench", body=Block(kind="sequence", children=()), contexts=())
    assign = Assign(
        attempt_id=new_id(), fence=1, run_id=new_id(), run_number=1, run_name="", number=1, cluster_id="", task=task
    )
    git = GitFacts(repository="origin", event=GitEvent.PUSH, commit=commit, branch="main")
    await checkouts.put(
        assign, git, Checkout(), DirectoryTree([MappedDirectory(directory=workspace)], names=(), home="/")
    )


async def _timed(workspace: Path, work: Awaitable[object]) -> tuple[float, float]:
    """The seconds that it takes to fill an empty workspace, and those of all processors."""
    workspace.mkdir()
    began, used = time.perf_counter(), sum(os.times()[:4])
    await work
    taken = time.perf_counter() - began, sum(os.times()[:4]) - used
    shutil.rmtree(workspace)
    return taken


def _show(times: dict[str, list[tuple[float, float]]]) -> None:
    for name, own in times.items():
        pairs = list(zip(own, times[_FLOOR], strict=True))
        ratios = (_spread([one[part] / floor[part] for one, floor in pairs]) for part in (0, 1))
        print(f"  {name:<28} {_spread([seconds for seconds, _ in own])} s", *ratios, sep="   ")


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f}–{max(values):.2f})"

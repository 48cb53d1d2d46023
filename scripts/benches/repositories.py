"""`scripts/bench repositories`: how soon a push to Gitea starts its first step, and what polls cost an idle leader."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestServer

from benches.groups import TOKEN, Pistage, an_agent, free_ports, running
from benches.load import ask, request, spread
from pistage.master.secrets.cluster_key import make_key_file

_PUSHES = 8
_REPOSITORIES, _BRANCHES, _POLL_S = 1_000, 50, 30


async def repositories(directory: Path, rounds: int) -> None:
    """Both."""
    make_key_file(key := directory / "key")
    master = Pistage(directory / "pushes", free_ports(1), nodes=1, cluster_key=key)
    async with running(master), an_agent(master, directory / "agent"):
        pushed, delivered, submitted = await _pushes(directory, master)
    print(f"until the first step of a host agent, {_PUSHES} times")
    print(f"  from a submission {spread(submitted)} ms, from the end of `git push` {spread(pushed)} (target: < 1,000)")
    print(f"  of that, Gitea takes {spread(delivered)} ms until it delivers to a hook that does nothing")
    print(f"  the rest {spread(whole - part for whole, part in zip(pushed, delivered, strict=True))} ms")
    master = Pistage(directory / "polls", free_ports(1), nodes=1, cluster_key=key)
    async with running(master):
        without = [await _percent(master, 5) for _ in range(rounds)]
        polling = await _polls(master, rounds)
    print(f"an idle leader takes {spread(without, 1)} % of a core")
    print(f"  with {_REPOSITORIES:,} repositories polled every {_POLL_S} s {spread(polling, 1)} % (target: < 10)")


async def _pushes(directory: Path, master: Pistage) -> tuple[list[float], list[float], list[float]]:
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.support.git.server import WorkingTree  # noqa: PLC0415 - the tests' own Gitea
    from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, a_gitea  # noqa: PLC0415

    tree, mark = WorkingTree(directory / "tree"), directory / "started"
    steps = f"uses:\n  main:\n    run: date +%s.%N >{mark}.new && mv {mark}.new {mark}\n"

    async def until_started() -> float:
        began = time.time()
        async with asyncio.timeout(60):
            while not mark.exists():
                await asyncio.sleep(0.05)
        started = float(mark.read_text())
        mark.unlink()
        return (started - began) * 1000

    async def note_delivery(_: web.BaseRequest) -> web.Response:
        arrivals.append(time.time())
        return web.Response()

    arrivals: list[float] = []
    async with a_gitea(directory / "gitea") as gitea, RawTestServer(note_delivery) as floor:
        await gitea.call("POST", "/user/repos", {"name": "prices", "default_branch": "main"})
        scopes = {"name": "bench", "scopes": ["write:repository", "read:user"]}
        token = (await gitea.call("POST", f"/users/{ADMINISTRATOR}/tokens", scopes))["sha1"]
        await _put(master, "forges/git", kind="gitea", url=gitea.url, token=token)
        await _put(master, "repositories/prices", forge="git", path=f"{ADMINISTRATOR}/prices")
        remote = f"{gitea.url.replace('//', f'//{ADMINISTRATOR}:{PASSWORD}@')}/{ADMINISTRATOR}/prices.git"
        config = {"url": str(floor.make_url("/")), "content_type": "json"}
        hook = {"type": "gitea", "active": True, "events": ["push"], "config": config}
        await gitea.call("POST", f"/repos/{ADMINISTRATOR}/prices/hooks", hook)
        pushed, delivered, submitted = [], [], []
        for number in range(1 + _PUSHES):
            tree.commit({".pistage/ci.yaml": f"name: CI\non: {{push: true}}\n{steps}", "number": str(number)})
            tree.git("push", "-q", remote, "main")
            began = time.time()
            pushed.append(await until_started())
            await asyncio.sleep(6)  # for a delivery that is late, and the leader's look after it
            delivered.append((arrivals[-1] - began) * 1000)
            submission = request("POST", "/api/v1/runs", f"name: Floor\n{steps}".encode(), token=TOKEN)
            submitted.append((await asyncio.gather(until_started(), ask(master.urls[0], submission)))[0])
    return pushed[1:], delivered[1:], submitted[1:]  # the first makes the mirrors


async def _polls(master: Pistage, rounds: int) -> list[float]:
    """Of repositories with a login, at a server that lists the same branches each time."""
    lines = [b"%b refs/heads/topic-%d\n" % (b"a" * 40, number) for number in range(_BRANCHES)]
    packets = b"".join(b"%04x%b" % (len(line) + 4, line) for line in lines)

    async def listed(_: web.Request) -> web.Response:
        return web.Response(body=b"001e# service=git-upload-pack\n0000%b0000" % packets)

    application = web.Application()
    application.router.add_get("/{name}/info/refs", listed)
    async with TestServer(application) as server:
        for number in range(_REPOSITORIES):
            url = str(server.make_url(f"/{number}.git"))
            await _put(master, f"repositories/r{number}", url=url, username="u", password="password", poll_s=_POLL_S)
        return [await _percent(master, _POLL_S) for _ in range(rounds)]


async def _put(master: Pistage, route: str, **body: Any) -> None:
    await ask(master.urls[0], request("PUT", f"/api/v1/{route}", json.dumps(body).encode(), token=TOKEN), 60)


async def _percent(master: Pistage, seconds: float) -> float:
    before = master.cpu_s()
    await asyncio.sleep(seconds)
    return 100 * (master.cpu_s() - before) / seconds

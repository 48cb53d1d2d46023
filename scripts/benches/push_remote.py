"""The part `remote` of `scripts/bench push`: `pistage run --remote` after an edit, against a push of such an edit."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from benches.engine import output_of
from benches.load import spread
from benches.push_pistage import PushedPistage, executed_jobs
from benches.push_project import PACKAGES, SCRIPTS
from benches.rounds import in_turn, show

_ASSETS = 2_000
_ASSET_BYTES = 50_000
_PUSH = "commit, push and wait"
_REMOTE = "pistage run --remote"
#: The pause between two turns, in which the agent removes the previous containers.
_PAUSE_S = 2.0


async def measure_remote(contestant: PushedPistage, delays: Sequence[int], rounds: int) -> None:
    """Add 100 MB to `main`, then take turns on the branch of a pull request. Neither way builds the image."""
    developer = _Developer(contestant)
    await developer.add_assets()
    first = await developer.run_remotely(0)
    print(f"the first remote run with 100 MB of tracked files: {first.seconds:.1f} s, {first.sent_bytes:,} bytes sent")
    await developer.push(0)  # this opens the pull request
    for delay_ms in delays:
        calls = {_PUSH: partial(developer.push, delay_ms), _REMOTE: partial(developer.run_remotely, delay_ms)}
        verdicts = await in_turn(calls, rounds, pause_s=_PAUSE_S)
        seconds = {name: [one.seconds for one in own] for name, own in verdicts.items()}
        show(f"a one-line edit, from the command to the verdict, at {delay_ms} ms", "s", seconds, digits=2)
        show("the jobs that ran", "", {name: [one.jobs for one in own] for name, own in verdicts.items()}, digits=0)
        print(f"  {_REMOTE} sent {spread(one.sent_bytes for one in verdicts[_REMOTE])} bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Verdict:
    seconds: float
    jobs: int
    #: What the command sent to the master, including HTTP headers.
    sent_bytes: int = 0


class _Developer:
    """Edits one package, and is as far from the provider and the master as they are from each other."""

    def __init__(self, contestant: PushedPistage) -> None:
        self._contestant = contestant
        self._project = contestant.project
        self._master = contestant.master
        self._network = contestant.site.network
        self._link = self._network.link_to(self._master.ports[0])

    async def add_assets(self) -> None:
        """Push files that do not compress, and that no task reads."""
        assets = self._project.directory / "assets"
        assets.mkdir()
        for number in range(_ASSETS):
            (assets / f"{number}.bin").write_bytes(os.urandom(_ASSET_BYTES))
        await self._contestant.deliver(())

    async def push(self, delay_ms: int) -> _Verdict:
        await self._edit()
        with self._network.delayed(delay_ms):
            started = time.perf_counter()
            await self._contestant.propose(PACKAGES[:1])
            seconds = time.perf_counter() - started
        return _Verdict(seconds=seconds, jobs=await self._count_jobs())

    async def run_remotely(self, delay_ms: int) -> _Verdict:
        await self._edit()
        environ = self._master.environ() | {"PISTAGE_SERVER": self._link.url}
        command = (*self._master.program, "run", "--remote", "--event", "pull_request")
        sent_before = self._link.sent_bytes
        with self._network.delayed(delay_ms):
            started = time.perf_counter()
            await output_of(*command, env=environ, cwd=self._project.directory)
            seconds = time.perf_counter() - started
        return _Verdict(seconds=seconds, jobs=await self._count_jobs(), sent_bytes=self._link.sent_bytes - sent_before)

    async def _edit(self) -> None:
        self._project.edit(PACKAGES[0])
        await self._master.until_quiet()

    async def _count_jobs(self) -> int:
        """Return the number of jobs that the latest run executed. Exit unless it tested the edit."""
        latest = (await self._master.call("GET", "/runs?limit=1"))["items"][0]
        run = await self._master.call("GET", f"/runs/{latest['id']}")
        names = [job["name"] for job in executed_jobs(run)]
        if run["state"] != "succeeded" or sum(PACKAGES[0] in name for name in names) != len(SCRIPTS):
            raise SystemExit(
                f"expected the scripts of {PACKAGES[0]} to pass, but the run is {run['state']} with {names}"
            )
        return len(names)

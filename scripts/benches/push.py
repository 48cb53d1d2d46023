"""A monorepo from `git push` to a green commit: cold, warm, and with one package changed.

The bare commands, Pistage and Woodpecker each test four TypeScript packages and push an image. This needs root, the
engine and images of `scripts/engine`, Gitea (on PATH or in PISTAGE_TEST_GITEA) and the npm registry. Woodpecker takes
part if woodpecker-server and woodpecker-agent are on PATH; the engine must then have the image woodpeckerci/plugin-git.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp.test_utils import RawTestServer

from benches.engine import docker, output_of
from benches.groups import free_ports
from benches.images import ENGINE, a_registry
from benches.load import spread
from benches.programs import cache_directory
from benches.push_contestants import (
    CLONE_IMAGE,
    Contestant,
    PushedPistage,
    Site,
    WebhookReceiver,
    bare_commands,
    pushed_pistage,
    pushed_woodpecker,
)
from benches.push_project import LOCK, PACKAGES, Project
from benches.rounds import add_parts, in_turn, show
from tests.support.gitea.server import ADMINISTRATOR, a_gitea

_NODE = "node:22-slim"
_BARE, _OURS, _PEER = "the bare commands", "Pistage", "Woodpecker"
_PUSH, _WEBHOOK, _OWN = "git push", "until Gitea sends its webhook", "all but Gitea and the steps"
#: The packages that each case changes.
_CASES = {"cold": PACKAGES, "warm": PACKAGES, "one": PACKAGES[:1]}
_TITLES = {"cold": "cold: nothing is cached", "warm": "warm: every package changed", "one": "one package changed"}
#: The pause between two turns, in which the previous contestant removes its containers.
_PAUSE_S = 2.0


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, tuple(_CASES))
    parser.add_argument("--cold-rounds", type=int, default=1, help="rounds of the cold case (default: 1)")
    parser.add_argument("--modules", type=int, default=12, help="modules and test files in a package (default: 12)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Start new contestants for each cold round. The last ones keep their caches for the other cases."""
    starters = {_BARE: bare_commands, _OURS: pushed_pistage}
    if shutil.which("woodpecker-server") and shutil.which("woodpecker-agent"):
        starters[_PEER] = pushed_woodpecker
    else:
        print("Woodpecker is left out: woodpecker-server and woodpecker-agent are not on PATH")
    if not shutil.which(os.environ.get("PISTAGE_TEST_GITEA") or "gitea"):
        raise SystemExit("Gitea is missing: run scripts/services/gitea install DIR, and set PISTAGE_TEST_GITEA")
    await docker("image", "inspect", _NODE, ENGINE, *[CLONE_IMAGE] * (_PEER in starters))
    results = {case: _Results() for case in _CASES}
    async with _a_site(directory) as (site, image), AsyncExitStack() as stack:
        lock = await _lock_file(Project(directory / "lock", image, 0))
        for number in range(max(arguments.cold_rounds, 1)):
            await stack.aclose()
            contestants = {}
            for name, start in starters.items():
                project = Project(directory / f"{number}-{start.__name__}" / "tree", image, arguments.modules)
                project.write("package-lock.json", lock)
                contestants[name] = await stack.enter_async_context(start(site, project))
            await results["cold"].add_rounds(contestants, _CASES["cold"], 1)
        for case in (case for case in _CASES if case in arguments.parts):
            if case != "cold":
                await results[case].add_rounds(contestants, _CASES[case], arguments.n)
            results[case].show(_TITLES[case])


class _Results:
    """The seconds of each contestant in one case, and the parts of Pistage's seconds."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, list[float]] = defaultdict(list)
        self._parts: list[dict[str, float]] = []

    async def add_rounds(self, contestants: dict[str, Contestant], changed: Sequence[str], rounds: int) -> None:
        calls = {name: partial(self._deliver, one, changed) for name, one in contestants.items()}
        for name, seconds in (await in_turn(calls, rounds, pause_s=_PAUSE_S)).items():
            self._seconds[name] += seconds

    def show(self, title: str) -> None:
        show(title, "s", self._seconds)
        if _PEER in self._seconds:
            ratios = (ours / peer for ours, peer in zip(self._seconds[_OURS], self._seconds[_PEER], strict=True))
            print(f"  Pistage against Woodpecker: ratio {spread(ratios, 2)}")
        shares = (100 * parts[_OWN] / bare for parts, bare in zip(self._parts, self._seconds[_BARE], strict=True))
        print(f"  Pistage's own time, against the bare commands: {spread(shares, 1)} %")
        print("  Pistage's critical path:")
        for name in dict.fromkeys(name for parts in self._parts for name in parts):
            print(f"    {name:<30} {spread((parts.get(name, 0) for parts in self._parts), 2):>28} s")

    async def _deliver(self, contestant: Contestant, changed: Sequence[str]) -> float:
        """Change packages and time their delivery. Then check that the pushed image has the current sources."""
        contestant.project.change(changed)
        seconds, tag = await contestant.deliver(changed)
        printed = (await output_of("docker", "run", "--rm", image := f"{contestant.repository}:{tag}")).split()
        await docker("image", "rm", "--no-prune", image)
        if printed != (expected := contestant.project.expected_output()):
            raise SystemExit(f"expected {image} to print {expected}, got {printed}")
        if isinstance(contestant, PushedPistage):
            self._parts.append(_critical_path(contestant))
        return seconds


def _critical_path(pistage: PushedPistage) -> dict[str, float]:
    """Divide the seconds of the last push. The path leads back through the job that freed each job's slot."""
    jobs = list(pistage.jobs)
    created_at, finished_at = _time_of(pistage.run, "created_at"), _time_of(pistage.run, "finished_at")
    until, phases = finished_at, []
    while earlier := [job for job in jobs if _time_of(job, "finished_at") <= until]:
        jobs.remove(job := max(earlier, key=partial(_time_of, key="finished_at")))
        group = "image" if job["name"] == "image" else "packages"
        phases[:0] = [
            (f"{group}: {one['name']}", one["duration_s"]) for one in job["phases"] if one["name"] != "waiting"
        ]
        until = _time_of(job["attempts"][0], "started_at")
    parts = defaultdict(float, {_PUSH: pistage.pushed_at - pistage.began_at})
    delivered_at = pistage.site.receiver.delivered_at.get(pistage.project.name, 0)
    if not pistage.pushed_at < delivered_at < created_at:  # a poll has found the push, so all of the wait counts
        delivered_at = pistage.pushed_at
    parts[_WEBHOOK] = delivered_at - pistage.pushed_at
    parts["until the run is created"] = created_at - delivered_at
    for name, seconds in phases:
        parts[name] += seconds
    parts["between jobs"] = finished_at - created_at - sum(seconds for _, seconds in phases)
    parts["until the status is green"] = pistage.green_at - finished_at
    own_s = sum(
        seconds for name, seconds in parts.items() if name not in {_PUSH, _WEBHOOK} and not name.endswith(": step")
    )
    return parts | {_OWN: own_s}


def _time_of(record: dict[str, Any], key: str) -> float:
    return datetime.fromisoformat(record[key]).timestamp()


@asynccontextmanager
async def _a_site(directory: Path) -> AsyncIterator[tuple[Site, str]]:
    """Start Gitea and a registry. Also yield a Node image in that registry, which trusts this machine's CAs."""
    port, hook_port = free_ports(2)
    receiver = WebhookReceiver(hook_port)
    image = f"127.0.0.1:{port}/node:22"
    with a_registry(directory / "registry", port):
        async with a_gitea(directory / "gitea") as gitea, RawTestServer(receiver.handle, port=hook_port):
            made = await gitea.call("POST", f"/users/{ADMINISTRATOR}/tokens", {"name": "bench", "scopes": ["all"]})
            container = await output_of("docker", "create", "--pull=never", _NODE)
            try:
                await docker("cp", "--follow-link", ssl.get_default_verify_paths().cafile, f"{container}:/etc/ca.pem")
                settings = "--change=ENV NODE_EXTRA_CA_CERTS=/etc/ca.pem npm_config_update_notifier=false"
                await docker("commit", settings, container, image)
            finally:
                await docker("rm", container)
            try:
                await docker("push", image)
                home = directory / "registry"
                address, token = f"127.0.0.1:{port}", made["sha1"]
                yield Site(gitea=gitea, token=token, registry=address, registry_home=home, receiver=receiver), image
            finally:
                await docker("image", "rm", "--force", image)


async def _lock_file(project: Project) -> str:
    """Return the project's lock file. npm needs long to resolve it, so it is kept in the user's cache."""
    manifests = [LOCK, *(path.read_text() for path in sorted(project.directory.rglob("package.json")))]
    kept = cache_directory() / f"lock-{hashlib.sha256(repr(manifests).encode()).hexdigest()[:16]}.json"
    if not kept.exists():
        await docker("run", "--rm", f"-v={project.directory}:/project", "-w=/project", project.image, *LOCK.split())
        kept.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(project.directory / "package-lock.json", kept)
    return kept.read_text()

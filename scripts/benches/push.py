"""A monorepo from the webhook to a green commit: cold, warm, with one package changed, and over a working day.

The bare commands, Pistage and Woodpecker each test four TypeScript packages and push an image. This needs root, the
engine and images of `scripts/engine`, Gitea (on PATH or in PISTAGE_TEST_GITEA) and the npm registry. Woodpecker takes
part if woodpecker-server and woodpecker-agent are on PATH; the engine must then have the image woodpeckerci/plugin-git.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import sqlite3
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

from aiohttp.test_utils import RawTestServer

from benches.engine import docker, output_of
from benches.groups import free_ports
from benches.images import ENGINE, a_registry
from benches.load import spread
from benches.programs import cache_directory
from benches.push_contestants import Contestant, Delivery, Pushed, Site, WebhookReceiver, bare_commands
from benches.push_day import PULL_REQUESTS, work_on
from benches.push_pistage import pushed_pistage
from benches.push_project import LOCK, PACKAGES, SCRIPTS, Project
from benches.push_woodpecker import CLONE_IMAGE, pushed_woodpecker
from benches.rounds import add_parts, in_turn, show
from tests.support.gitea.server import ADMINISTRATOR, a_gitea

_NODE = "node:22-slim"
_BARE, _OURS, _OCI, _PEER = "the bare commands", "Pistage", "Pistage on oci", "Woodpecker"
#: The packages that each case changes.
_CASES = {"cold": PACKAGES, "warm": PACKAGES, "one": PACKAGES[:1]}
_TITLES = {"cold": "cold: nothing is cached", "warm": "warm: every package changed", "one": "one package changed"}
#: The pause between two turns, in which the previous contestant removes its containers.
_PAUSE_S = 2.0


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, (*_CASES, "day"))
    parser.add_argument("--oci", action="store_true", help="also measure the oci runtime, except for the working day")
    parser.add_argument("--cold-rounds", type=int, default=1, help="rounds of the cold case (default: 1)")
    parser.add_argument("--modules", type=int, default=12, help="modules and test files in a package (default: 12)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Start new contestants for each cold round. The last ones keep their caches for the other cases."""
    starters = {_BARE: bare_commands, _OURS: pushed_pistage}
    if arguments.oci:
        starters[_OCI] = partial(pushed_pistage, runtime="oci")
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
                project = Project(directory / f"{number}-{len(contestants)}" / "tree", image, arguments.modules)
                project.write("package-lock.json", lock)
                contestants[name] = await stack.enter_async_context(start(site, project))
            await results["cold"].add_rounds(contestants, _CASES["cold"], 1)
        for case in (case for case in _CASES if case in arguments.parts):
            if case != "cold":
                await results[case].add_rounds(contestants, _CASES[case], arguments.n)
            results[case].show(_TITLES[case])
        if "day" in arguments.parts:
            await _measure_day(
                {name: one for name, one in contestants.items() if isinstance(one, Pushed) and name != _OCI}
            )


class _Results:
    """The deliveries of each contestant in one case."""

    def __init__(self) -> None:
        self._deliveries: defaultdict[str, list[Delivery]] = defaultdict(list)

    async def add_rounds(self, contestants: dict[str, Contestant], changed: Sequence[str], rounds: int) -> None:
        calls = {name: partial(_deliver, one, changed) for name, one in contestants.items()}
        for name, deliveries in (await in_turn(calls, rounds, pause_s=_PAUSE_S)).items():
            self._deliveries[name] += deliveries

    def show(self, title: str) -> None:
        show(title, "s", seconds := {name: [one.seconds for one in own] for name, own in self._deliveries.items()})
        for name in (name for name in (_OURS, _OCI) if name in seconds):
            if _PEER in seconds:
                ratios = (ours / peer for ours, peer in zip(seconds[name], seconds[_PEER], strict=True))
                print(f"  {name} against {_PEER}: ratio {spread(ratios, 2)}")
            print(f"  the critical path of {name}:")
            rounds = [one.parts for one in self._deliveries[name]]
            for part in dict.fromkeys(part for parts in rounds for part in parts):
                print(f"    {part:<30} {spread((parts.get(part, 0) for parts in rounds), 2):>28} s")


async def _measure_day(contestants: dict[str, Pushed]) -> None:
    """Let the contestants take turns by pull request, and print their total time until green."""
    left = {name: iter(PULL_REQUESTS.values()) for name in contestants}

    async def work(name: str) -> list[Delivery]:
        deliveries = await work_on(contestants[name], next(left[name]))
        await _check_image(contestants[name], deliveries[-1].tag)
        print(f"  {name}: {', '.join(f'{one.jobs} scripts in {one.seconds:.1f} s' for one in deliveries)}")
        return deliveries

    calls = {name: partial(work, name) for name in reversed(contestants)}
    days = await in_turn(calls, len(PULL_REQUESTS), pause_s=_PAUSE_S)
    seconds = {name: [sum(one.seconds for one in pushes) for pushes in day] for name, day in days.items()}
    show("a pull request and its merge", "s", seconds)
    show("the working day", "s", {name: [sum(own)] for name, own in seconds.items()})


async def _deliver(contestant: Contestant, changed: Sequence[str]) -> Delivery:
    contestant.project.change(changed)
    delivery = await contestant.deliver(changed)
    if delivery.jobs != len(SCRIPTS) * len(changed):
        raise SystemExit(f"expected only the scripts of {', '.join(changed)} to run, but {delivery.jobs} ran")
    await _check_image(contestant, delivery.tag)
    return delivery


async def _check_image(contestant: Contestant, tag: str) -> None:
    """Exit unless the pushed image has the current sources."""
    printed = (await output_of("docker", "run", "--rm", image := f"{contestant.repository}:{tag}")).split()
    await docker("image", "rm", "--no-prune", image)
    if printed != (expected := contestant.project.expected_output()):
        raise SystemExit(f"expected {image} to print {expected}, got {printed}")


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
                address, token = f"127.0.0.1:{port}", made["sha1"]
                with closing(sqlite3.connect(directory / "gitea" / "gitea.db")) as database:
                    site = Site(gitea=gitea, gitea_database=database, token=token, registry=address, receiver=receiver)
                    yield site, image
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

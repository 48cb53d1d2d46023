"""A monorepo from the webhook to a green commit: cold, warm, with one package changed, and over a working day.

The bare commands, Pistage and Woodpecker each test four TypeScript packages and push an image. This needs root, the
engine and images of `scripts/engine`, Gitea (on PATH or in PISTAGE_TEST_GITEA) and the npm registry. Woodpecker takes
part if woodpecker-server and woodpecker-agent are on PATH; the engine must then have the image woodpeckerci/plugin-git.
"""

from __future__ import annotations

import argparse
import hashlib
import secrets
import shutil
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from pathlib import Path

from benches.engine import docker, output_of
from benches.images import ENGINE
from benches.load import spread
from benches.programs import add_earlier_options, cache_directory, earlier_program, own_program
from benches.push_contestants import Contestant, Delivery, Pushed, bare_commands
from benches.push_day import PULL_REQUESTS, work_on
from benches.push_pistage import PushedPistage, pushed_pistage
from benches.push_project import LOCK, PACKAGES, SCRIPTS, Project
from benches.push_remote import measure_remote
from benches.push_site import Site, a_site
from benches.push_woodpecker import CLONE_IMAGE, pushed_woodpecker
from benches.rounds import add_parts, in_turn, show, some_of

_NODE = "node:22-slim"
_BARE = "the bare commands"
_EARLIER = "the earlier release"
_OURS = "Pistage"
_OCI = "Pistage on oci"
_PEER = "Woodpecker"
_CONTESTANTS = {"bare": _BARE, "earlier": _EARLIER, "pistage": _OURS, "oci": _OCI, "woodpecker": _PEER}
#: The packages that each case changes.
_CASES = {"cold": PACKAGES, "warm": PACKAGES, "one": PACKAGES[:1]}
_TITLES = {"cold": "cold: nothing is cached", "warm": "warm: every package changed", "one": "one package changed"}
#: The pause between two turns, in which the previous contestant removes its containers.
_PAUSE_S = 2.0

_Starter = Callable[[Site, Project], AbstractAsyncContextManager[Contestant]]


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, (*_CASES, "day", "remote"))
    parser.add_argument(
        "--contestants",
        type=some_of(_CONTESTANTS),
        help=f"some of {','.join(_CONTESTANTS)} (default: bare, pistage, and woodpecker if it is on PATH)",
    )
    add_earlier_options(parser)
    parser.add_argument(
        "--delays", type=_parse_delays, default=(0, 30), metavar="MS,...", help="round-trip times (default: 0,30)"
    )
    parser.add_argument("--cold-rounds", type=int, default=1, help="rounds of the cold case (default: 1)")
    parser.add_argument("--modules", type=int, default=12, help="modules and test files in a package (default: 12)")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Start new contestants for each cold round. The last ones keep their caches for the other cases at all delays."""
    names = _choose_contestants(arguments.contestants)
    await docker("image", "inspect", _NODE, ENGINE, *[CLONE_IMAGE] * (_PEER in names))
    async with a_site(directory) as site, AsyncExitStack() as stack:
        image = await site.publish(_NODE)
        starters = await _prepare_starters(site, names, arguments)
        lock = await _lock_file(Project(directory / "lock", image, 0))
        contestants: dict[str, Contestant] = {}

        async def start_again() -> None:
            await stack.aclose()
            for name, start in starters.items():
                project = Project(directory / secrets.token_hex(4) / "tree", image, arguments.modules)
                project.write("package-lock.json", lock)
                contestants[name] = await stack.enter_async_context(start(site, project))

        if "cold" in arguments.parts:
            for delay_ms in arguments.delays:
                results = _Results("cold", delay_ms)
                for _ in range(max(arguments.cold_rounds, 1)):
                    await start_again()
                    await results.add_rounds(contestants, 1)
                results.show()
        else:
            await start_again()
            await _Results("cold", 0).add_rounds(contestants, 1)
        await _measure_warm_cases(contestants, arguments)
        # This part comes last, because it adds 100 MB to one contestant's repository.
        ours = contestants.get(_OURS)
        if "remote" in arguments.parts and isinstance(ours, PushedPistage):
            await measure_remote(ours, arguments.delays, arguments.n)


async def _measure_warm_cases(contestants: dict[str, Contestant], arguments: argparse.Namespace) -> None:
    systems = {name: one for name, one in contestants.items() if isinstance(one, Pushed)}
    for delay_ms in arguments.delays:
        for case in ("warm", "one"):
            if case in arguments.parts:
                results = _Results(case, delay_ms)
                await results.add_rounds(contestants, arguments.n)
                results.show()
        if "day" in arguments.parts and systems:
            await _measure_day(systems, delay_ms)
    if systems:
        for role in ("master", "agent"):
            peaks = {name: [one.peak_memory_mib()[role]] for name, one in systems.items()}
            show(f"the peak memory of the {role}", "MiB", peaks)


def _parse_delays(text: str) -> tuple[int, ...]:
    if not all(part.isdecimal() for part in text.split(",")):
        raise argparse.ArgumentTypeError(f"expected milliseconds such as 0,30, got {text}")
    return tuple(map(int, text.split(",")))


def _choose_contestants(chosen: Sequence[str] | None) -> list[str]:
    has_peer = shutil.which("woodpecker-server") and shutil.which("woodpecker-agent")
    absence = "woodpecker-server and woodpecker-agent are not on PATH"
    if chosen is None and has_peer:
        return [_BARE, _OURS, _PEER]
    if chosen is None:
        print(f"Woodpecker is left out: {absence}")
        return [_BARE, _OURS]
    if "woodpecker" in chosen and not has_peer:
        raise SystemExit(f"--contestants: {absence}")
    return [name for key, name in _CONTESTANTS.items() if key in chosen]


async def _prepare_starters(site: Site, names: Sequence[str], arguments: argparse.Namespace) -> dict[str, _Starter]:
    starters: dict[str, _Starter] = {_BARE: bare_commands, _PEER: pushed_woodpecker}
    if not set(names) <= set(starters):
        # An agent also checks the tag of its builder's image, unless that image was made on its machine.
        pistage = partial(pushed_pistage, engine_image=await site.publish(ENGINE))
        starters[_OURS] = partial(pistage, program=own_program())
        starters[_OCI] = partial(pistage, program=own_program(), runtime="oci")
        if _EARLIER in names:
            starters[_EARLIER] = partial(pistage, program=earlier_program(arguments))
    return {name: starters[name] for name in names}


class _Results:
    """The deliveries of each contestant in one case at one delay."""

    def __init__(self, case: str, delay_ms: int) -> None:
        self._case = case
        self._delay_ms = delay_ms
        self._deliveries: defaultdict[str, list[Delivery]] = defaultdict(list)
        self._connections: defaultdict[str, list[int]] = defaultdict(list)

    async def add_rounds(self, contestants: dict[str, Contestant], rounds: int) -> None:
        calls = {name: partial(self._deliver, name, one) for name, one in contestants.items()}
        await in_turn(calls, rounds, pause_s=_PAUSE_S)

    async def _deliver(self, name: str, contestant: Contestant) -> None:
        changed = _CASES[self._case]
        contestant.project.change(changed)
        registry = contestant.site.registry
        connections_before = registry.connections
        with contestant.site.network.delayed(self._delay_ms):
            delivery = await contestant.deliver(changed)
        self._connections[name].append(registry.connections - connections_before)
        if delivery.jobs != len(SCRIPTS) * len(changed):
            raise SystemExit(f"expected only the scripts of {', '.join(changed)} to run, but {delivery.jobs} ran")
        await _check_image(contestant, delivery.tag)
        self._deliveries[name].append(delivery)

    def show(self) -> None:
        seconds = {name: [one.seconds for one in own] for name, own in self._deliveries.items()}
        show(f"{_TITLES[self._case]}, at {self._delay_ms} ms", "s", seconds)
        counts = (f"{name} {spread(own)}" for name, own in self._connections.items())
        print(f"  new connections to the registry: {', '.join(counts)}")
        for name in (name for name in (_OURS, _OCI) if name in seconds):
            for baseline in (one for one in (_PEER, _EARLIER) if one in seconds):
                ratios = (ours / other for ours, other in zip(seconds[name], seconds[baseline], strict=True))
                print(f"  {name} against {baseline}: ratio {spread(ratios, 2)}")
            print(f"  the critical path of {name}:")
            rounds = [one.parts for one in self._deliveries[name]]
            for part in dict.fromkeys(part for parts in rounds for part in parts):
                print(f"    {part:<30} {spread((parts.get(part, 0) for parts in rounds), 2):>28} s")


async def _measure_day(contestants: dict[str, Pushed], delay_ms: int) -> None:
    """Let the contestants take turns by pull request, and print their total time until green."""
    left = {name: iter(PULL_REQUESTS.values()) for name in contestants}

    async def work(name: str) -> list[Delivery]:
        with contestants[name].site.network.delayed(delay_ms):
            deliveries = await work_on(contestants[name], next(left[name]))
        await _check_image(contestants[name], deliveries[-1].tag)
        print(f"  {name}: {', '.join(f'{one.jobs} scripts in {one.seconds:.1f} s' for one in deliveries)}")
        return deliveries

    calls = {name: partial(work, name) for name in reversed(contestants)}
    days = await in_turn(calls, len(PULL_REQUESTS), pause_s=_PAUSE_S)
    seconds = {name: [sum(one.seconds for one in pushes) for pushes in day] for name, day in days.items()}
    show(f"a pull request and its merge, at {delay_ms} ms", "s", seconds)
    show(f"the working day, at {delay_ms} ms", "s", {name: [sum(own)] for name, own in seconds.items()})


async def _check_image(contestant: Contestant, tag: str) -> None:
    """Exit unless the pushed image has the current sources."""
    printed = (await output_of("docker", "run", "--rm", image := f"{contestant.image}:{tag}")).split()
    await docker("image", "rm", "--no-prune", image)
    if printed != (expected := contestant.project.expected_output()):
        raise SystemExit(f"expected {image} to print {expected}, got {printed}")


async def _lock_file(project: Project) -> str:
    """Return the project's lock file. npm needs long to resolve it, so it is kept in the user's cache."""
    manifests = [LOCK, *(path.read_text() for path in sorted(project.directory.rglob("package.json")))]
    kept = cache_directory() / f"lock-{hashlib.sha256(repr(manifests).encode()).hexdigest()[:16]}.json"
    if not kept.exists():
        await docker("run", "--rm", f"-v={project.directory}:/project", "-w=/project", project.image, *LOCK.split())
        kept.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(project.directory / "package-lock.json", kept)
    return kept.read_text()

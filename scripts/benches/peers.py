"""The same work on this checkout, on an earlier commit, and on Dagu and Woodpecker if they are installed.

`submissions` and `start` have no target: they should not get worse than the earlier commit. `steps` needs an engine.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import shutil
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benches.contestants import (
    CONTAINER,
    NUMBERED,
    SHELL,
    TEN,
    Dagu,
    ServedPistage,
    Woodpecker,
    Work,
    a_dagu,
    a_master,
    a_pistage,
    submission_of,
)
from benches.groups import Pistage, Servers, process_cpu_s, process_memory_mib, running
from benches.load import Request, drive
from benches.programs import add_earlier_options, earlier_program, find_program, own_program
from benches.rounds import AT_ONCE, Call, add_parts, in_turn, show

_OURS = "Pistage"
_CONNECTIONS = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """How much one round has."""

    queued_s: float = 1.5
    whole_runs: int = 300
    many_runs: int = 200
    idle_s: float = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """Who takes part, in what, and how often."""

    earlier_name: str
    earlier: Path
    dagu: Path | None
    woodpecker: Path | None
    rounds: int
    sizes: Sizes

    @property
    def ours(self) -> dict[str, Path]:
        """Our two programs by name, this checkout first."""
        return {_OURS: own_program(), self.earlier_name: self.earlier}


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, PARTS)
    add_earlier_options(parser)
    parser.add_argument("--dagu", metavar="PATH", help="Dagu's program, unless it is on PATH")
    parser.add_argument("--woodpecker", metavar="PATH", help="woodpecker-cli, unless it is on PATH")
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark works")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    options = Options(
        dagu=_peer("dagu", arguments.dagu, "--dagu"),
        woodpecker=_peer("woodpecker-cli", arguments.woodpecker, "--woodpecker"),
        earlier_name="earlier Pistage" if arguments.against_program else f"Pistage {arguments.against[:10]}",
        earlier=earlier_program(arguments),
        rounds=1 if arguments.quick else arguments.n,
        sizes=Sizes(queued_s=0.3, whole_runs=10, many_runs=10, idle_s=2.0) if arguments.quick else Sizes(),
    )
    print("a ratio is to the first line of its table, in the same round")
    for part in arguments.parts:
        async with AsyncExitStack() as stack:
            await PARTS[part](_Field(directory / part, options, stack))


class _Field:
    """Starts the contestants of one part, each in a directory of its own. They stop with `stack`."""

    def __init__(self, directory: Path, options: Options, stack: AsyncExitStack) -> None:
        self.options, self.stack = options, stack
        self.directories = (directory / str(number) for number in itertools.count())
        directory.mkdir()

    async def pistage(self, runtime: str, program: Path | None = None) -> ServedPistage:
        return await self.stack.enter_async_context(a_pistage(next(self.directories), runtime, program))

    async def ours(self, runtime: str) -> dict[str, ServedPistage]:
        return {name: await self.pistage(runtime, program) for name, program in self.options.ours.items()}

    async def dagu(self) -> dict[str, Dagu]:
        if self.options.dagu is None:
            return {}
        return {Dagu.name: await self.stack.enter_async_context(a_dagu(next(self.directories), self.options.dagu))}


# --- the two commits --------------------------------------------------------------------------------------------------


async def pipeline(field: _Field) -> None:
    """Run the realistic pipeline on the `host` runtime."""
    calls = {name: one.realistic_run for name, one in reversed((await field.ours("host")).items())}
    results = await in_turn(calls, field.options.rounds)
    for at, title in enumerate(("a run of the realistic pipeline", "CPU of the master", "CPU of the agent")):
        show(title, "s", {name: [one[at] for one in own] for name, own in results.items()}, digits=2)


async def submissions(field: _Field) -> None:
    """Single submissions that nobody takes, and whole runs."""
    rounds, sizes = field.options.rounds, field.options.sizes
    masters = {name: a_master(next(field.directories), path) for name, path in reversed(field.options.ours.items())}
    same, numbers = submission_of(SHELL), itertools.count()
    texts: dict[str, Request] = {
        "of one definition, each with another parameter": lambda _: submission_of(NUMBERED),
        "each of another text": lambda _: submission_of(Work(SHELL.name, script=f"true {next(numbers)}")),
    }
    async with running(*masters.values()):
        for master in masters.values():
            await _queued(master, lambda _: same, sizes.queued_s / 4)
        for what, make in texts.items():
            calls = {name: partial(_queued, master, make, sizes.queued_s) for name, master in masters.items()}
            _show_runs(f"single submissions {what}, {_CONNECTIONS} connections, no agent", await in_turn(calls, rounds))
    ours = await field.ours("host")
    calls = {name: partial(_whole, ours[name], sizes.whole_runs) for name in masters}
    title = f"{sizes.whole_runs} whole runs of `true` on the host, each with another parameter, {AT_ONCE} connections"
    _show_runs(title, await in_turn(calls, rounds))


async def _queued(master: Pistage, make: Request, seconds: float) -> tuple[float, float]:
    """Runs a second, and seconds of the master's processor for each."""
    before = master.cpu_s()
    load = await drive(master.urls[0], make, writers=_CONNECTIONS, seconds=seconds)
    if load.refused:
        raise SystemExit(f"{master.program[0]} refused {load.refused} submissions")
    return load.per_s, (master.cpu_s() - before) / len(load.latencies)


async def _whole(served: ServedPistage, count: int) -> tuple[float, float]:
    """The same with an agent."""
    before = served.master.cpu_s()
    run_ids, seconds = await served.submit_singly(NUMBERED, count)
    used_s = served.master.cpu_s() - before
    return count / (seconds + await served.check(NUMBERED, run_ids)), used_s / count


def _show_runs(title: str, results: dict[str, list[tuple[float, float]]]) -> None:
    rates, used = ({name: [one[at] for one in own] for name, own in results.items()} for at in (0, 1))
    show(title, "/s", rates, digits=0)
    show("the master's processor for each", "ms", used, scale=1000, digits=2)


# --- all of them ------------------------------------------------------------------------------------------------------


async def idle(field: _Field) -> None:
    """Servers that have had one run, side by side during the same seconds."""
    pids = {name: dagu.pid_of(0) for name, dagu in (await field.dagu()).items()}
    for name, served in (await field.ours("host")).items():
        pids |= {f"{name}, master": served.master.pid_of(0), f"{name}, agent": served.agent_pid}
    seconds = field.options.sizes.idle_s
    await asyncio.sleep(2)  # for what follows a start
    used: dict[str, list[float]] = {name: [] for name in pids}
    resident: dict[str, list[float]] = {name: [] for name in pids}
    for _ in range(field.options.rounds):
        before = {name: process_cpu_s(pid) for name, pid in pids.items()}
        await asyncio.sleep(seconds)
        for name, pid in pids.items():
            used[name].append(process_cpu_s(pid) - before[name])
            resident[name].append(process_memory_mib(pid)[0])
    title = f"idle for {seconds:g} s: processor time a minute (target for a master ≤ 1 of Dagu's)"
    show(title, "ms", used, scale=60_000 / seconds, digits=0)
    show("resident memory", "MiB", resident, digits=0)


async def steps(field: _Field) -> None:
    """One run at a time, by command and by API."""
    program, rounds = field.options.woodpecker, field.options.rounds
    woodpecker = Woodpecker(next(field.directories), program) if program else None
    dagu, on_host = await field.dagu(), await field.ours("host")
    in_containers = {f"{name}, docker": served for name, served in (await field.ours("docker")).items()}
    in_containers[f"{_OURS}, oci"] = await field.pistage("oci")
    for title, work, ours, times in (
        ("one shell step", SHELL, on_host, 2 * rounds),
        ("one container step", CONTAINER, in_containers, rounds),
        ("ten steps in one container", TEN, in_containers, rounds),
    ):
        commands: dict[str, Call[float]] = {name: partial(one.by_command, work) for name, one in ours.items()}
        if work is not TEN:
            commands |= {f"{name}, no server": partial(one.without_server, work) for name, one in ours.items()}
        commands |= {name: partial(one.by_command, work) for name, one in dagu.items()}
        if woodpecker:
            commands["Woodpecker"] = partial(woodpecker.by_command, work)
        if woodpecker and work is TEN:
            commands["Woodpecker, as one step"] = partial(woodpecker.by_command, work, is_one_step=True)
        if work is SHELL:
            await in_turn(commands, 1)  # it warms caches
        show(f"{title}, by command", "ms", await in_turn(commands, times), scale=1000, digits=0)
        requests = {name: partial(one.by_api, work) for name, one in (ours | dagu).items()}
        show(f"{title}, by API", "ms", await in_turn(requests, times), scale=1000, digits=0)


async def many(field: _Field) -> None:
    """Shell steps, each a run."""
    ours, count = await field.ours("host"), field.options.sizes.many_runs
    calls = {name: partial(one.many, SHELL, count) for name, one in (ours | await field.dagu()).items()}
    calls |= {f"{name}, one batch": partial(one.batch, SHELL, count) for name, one in ours.items()}
    title = f"{count} runs of one shell step, by single requests over {AT_ONCE} connections"
    show(title, "ms", await in_turn(calls, field.options.rounds), scale=1000, digits=0)


async def start(field: _Field) -> None:
    """With an empty directory."""

    async def until_it_answers(make: Callable[[Path], Servers]) -> float:
        server = make(next(field.directories))
        started = time.perf_counter()
        server.start(0)
        try:
            await server.leader(every_s=0.005)
            return time.perf_counter() - started
        finally:
            server.stop()

    servers = {name: partial(a_master, program=program) for name, program in reversed(field.options.ours.items())}
    servers |= {Dagu.name: partial(Dagu, program=field.options.dagu)} if field.options.dagu else {}
    calls = {name: partial(until_it_answers, make) for name, make in servers.items()}
    await in_turn(calls, 1)  # it warms caches
    results = await in_turn(calls, field.options.rounds)
    show("the start of the server, until it answers that it is ready", "ms", results, scale=1000, digits=0)


PARTS = {part.__name__: part for part in (pipeline, submissions, idle, steps, many, start)}


# --- programs ---------------------------------------------------------------------------------------------------------


def _peer(name: str, named: str | None, flag: str) -> Path | None:
    if named is None and shutil.which(name) is None:
        print(f"LEFT OUT: there is no {name} on PATH; install it, or name it by {flag}", flush=True)
        return None
    return find_program(named or name, flag)

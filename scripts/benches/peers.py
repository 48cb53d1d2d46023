"""`scripts/bench peers`: the same work on this checkout, on an earlier commit, on Dagu and on Woodpecker."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benches.contestants import (
    CONTAINER,
    NUMBERED,
    OWN_PROGRAM,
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
from benches.load import RefusedError, Request, drive
from benches.rounds import AT_ONCE, Call, in_turn, parts_of, show

_ROOT = Path(__file__).resolve().parents[2]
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
    parts: tuple[str, ...]
    rounds: int
    sizes: Sizes

    @property
    def ours(self) -> dict[str, Path]:
        """Our two programs by name, this checkout first."""
        return {_OURS: OWN_PROGRAM, self.earlier_name: self.earlier}


def add_options(parser: argparse.ArgumentParser) -> None:
    """The options of `peers`; `--parts` and `--quick` are shared with `raft`."""
    earlier = parser.add_mutually_exclusive_group()
    earlier.add_argument("--against", default="a0cac2ee", metavar="COMMIT", help="peers: an earlier commit of ours")
    earlier.add_argument("--against-program", metavar="PATH", help="peers: an installed pistage instead of a commit")
    parser.add_argument("--dagu", metavar="PATH", help="peers: Dagu's program, unless it is on PATH")
    parser.add_argument("--woodpecker", metavar="PATH", help="peers: woodpecker-cli, unless it is on PATH")


def options_of(arguments: argparse.Namespace, rounds: int) -> Options:
    """What was asked for, with the earlier commit installed; SystemExit for what there is not."""
    parts = parts_of("peers", arguments.parts, PARTS)
    named = arguments.against_program
    return Options(
        dagu=_peer("dagu", arguments.dagu, "--dagu"),
        woodpecker=_peer("woodpecker-cli", arguments.woodpecker, "--woodpecker"),
        earlier_name="earlier Pistage" if named else f"Pistage {arguments.against[:10]}",
        earlier=_program(named, "--against-program") if named else _installed(arguments.against),
        parts=parts,
        rounds=1 if arguments.quick else rounds,
        sizes=Sizes(queued_s=0.3, whole_runs=10, many_runs=10, idle_s=2.0) if arguments.quick else Sizes(),
    )


async def peers(directory: Path, options: Options) -> None:
    """The parts, one after the other. A SIGTERM stops what was started, too."""
    task = asyncio.current_task()
    assert task is not None, "inside asyncio.run"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    print("median (least–most); a ratio is to the first line of its table, in the same round", flush=True)
    for part in options.parts:
        async with AsyncExitStack() as stack:
            await PARTS[part](_Field(directory / part, options, stack))


class _Field:
    """Starts the contestants of one part, each in a directory of its own. They stop with `stack`."""

    def __init__(self, directory: Path, options: Options, stack: AsyncExitStack) -> None:
        self.options, self.stack = options, stack
        self.directories = (directory / str(number) for number in itertools.count())
        directory.mkdir()

    async def pistage(self, runtime: str, program: Path = OWN_PROGRAM) -> ServedPistage:
        return await self.stack.enter_async_context(a_pistage(next(self.directories), runtime, program))

    async def ours(self, runtime: str) -> dict[str, ServedPistage]:
        return {name: await self.pistage(runtime, program) for name, program in self.options.ours.items()}

    async def dagu(self) -> dict[str, Dagu]:
        if self.options.dagu is None:
            return {}
        return {Dagu.name: await self.stack.enter_async_context(a_dagu(next(self.directories), self.options.dagu))}


# --- the two commits --------------------------------------------------------------------------------------------------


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
        raise RefusedError(f"{master.program[0]} refused {load.refused} submissions")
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

    servers = {name: partial(a_master, program=program) for name, program in field.options.ours.items()}
    servers |= {Dagu.name: partial(Dagu, program=field.options.dagu)} if field.options.dagu else {}
    calls = {name: partial(until_it_answers, make) for name, make in servers.items()}
    await in_turn(calls, 1)  # it warms caches
    results = await in_turn(calls, field.options.rounds)
    show("the start of the server, until it answers that it is ready", "ms", results, scale=1000, digits=0)


PARTS = {part.__name__: part for part in (submissions, idle, steps, many, start)}


# --- programs ---------------------------------------------------------------------------------------------------------


def _peer(name: str, named: str | None, flag: str) -> Path | None:
    if named is None and shutil.which(name) is None:
        print(f"LEFT OUT: there is no {name} on PATH; install it, or name it by {flag}", flush=True)
        return None
    return _program(named or name, flag)


def _program(named: str, flag: str) -> Path:
    if (found := shutil.which(named)) is None:
        raise SystemExit(f"{flag}: {named} is no program")
    return Path(found).absolute()


def _installed(commit: str) -> Path:
    """The program of that commit. Its files and their virtual environment are kept in the user's cache."""
    git = ["git", "-C", str(_ROOT)]
    words = ["rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    if not (whole := subprocess.run([*git, *words], stdout=subprocess.PIPE, text=True, check=False).stdout.strip()):
        raise SystemExit(f"--against: this repository has no commit {commit}; fetch it, or use --against-program")
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pistage-bench" / whole
    if not home.exists():
        home.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=home.parent) as scratch:
            (files := Path(scratch, "files")).mkdir()
            archive = subprocess.run([*git, "archive", whole], stdout=subprocess.PIPE, check=True, timeout=120).stdout
            subprocess.run(["tar", "-x", "-C", str(files)], input=archive, check=True, timeout=120)
            files.rename(home)
    if not (script := home / "scripts" / "venv").exists():
        raise SystemExit(f"--against: {commit} has no scripts/venv; install it, and use --against-program")
    environ = os.environ | {"PISTAGE_VENV": str(home / ".venv"), "PISTAGE_PYTHON": os.path.realpath(sys.executable)}
    if subprocess.run([script], env=environ, stdout=subprocess.DEVNULL, check=False).returncode:
        raise SystemExit(f"--against: {commit} could not be installed in {home}")
    return home / ".venv" / "bin" / "pistage"

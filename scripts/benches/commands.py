"""Client commands and `pistage run`, from the start of the process to its exit.

The baseline is a Python that does nothing. CPU time is that of the command, which includes the cluster only for a run
without a server.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from benches.groups import TOKEN, Pistage, an_agent, free_ports, running
from benches.programs import own_program

_DEFINITION = "name: one\nrun: echo hello\n"
_WAIT_S = 300.0


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runtime", choices=("host", "sandbox"), default="host", help="runtime of the steps")


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    master = Pistage(directory / "master", free_ports(1), nodes=1)
    how = ("--runtime", arguments.runtime, "--allow-host-runtime")
    async with running(master), an_agent(master, directory / "agent", how):
        _time_commands(directory, master.urls[0], arguments.n, arguments.runtime)


def _time_commands(directory: Path, url: str, count: int, runtime: str) -> None:
    file = directory / "one.yaml"
    file.write_text(_DEFINITION)
    pistage = [str(own_program())]
    known = os.environ | {"PISTAGE_SERVER": url, "PISTAGE_TOKEN": TOKEN}
    alone = {name: value for name, value in os.environ.items() if name not in {"PISTAGE_SERVER", "PISTAGE_TOKEN"}}
    alone["PISTAGE_DATA_DIR"] = str(directory / "alone")
    wanted = {
        "python3 -c pass": ([sys.executable, "-c", "pass"], known),
        "pistage --help": ([*pistage, "--help"], known),
        "pistage run FILE": ([*pistage, "run", str(file)], known),
        "pistage ps": ([*pistage, "ps"], known),
        "pistage show RUN": ([*pistage, "show", "one#1"], known),
        "pistage logs RUN": ([*pistage, "logs", "one#1"], known),
        "pistage run FILE, no server": ([*pistage, "run", "--runtime", runtime, str(file)], alone),
    }
    taken: dict[str, list[tuple[float, float]]] = {name: [] for name in wanted}
    for turn in range(count + 1):
        for name, (argv, environ) in wanted.items():
            measured = time_command(argv, environ)
            taken[name] += [measured] if turn else []  # the first warms caches
    floor = statistics.median(wall for wall, _ in taken["python3 -c pass"])
    for name, each in taken.items():
        wall, cpu = ([1000 * one[place] for one in each] for place in (0, 1))
        print(
            f"  {name:<28} {statistics.median(wall):7.0f} ms  ({min(wall):.0f}–{max(wall):.0f}, n={count})"
            f"  {statistics.median(wall) / 1000 / floor:5.1f} times the baseline, {statistics.median(cpu):.0f} ms of CPU"
        )


def time_command(argv: list[str], environ: dict[str, str], cwd: Path | None = None) -> tuple[float, float]:
    """Run a command, and return its wall time and CPU time in seconds. If it fails, exit with its output."""
    with tempfile.TemporaryFile() as output:
        started = time.perf_counter()
        process = subprocess.Popen(argv, env=environ, cwd=cwd, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        # `wait4` has no timeout, and not every Python has `pidfd_open`.
        deadline = threading.Timer(_WAIT_S, process.kill)
        deadline.start()
        try:
            _, status, used = os.wait4(process.pid, 0)
            taken = time.perf_counter() - started
        finally:
            deadline.cancel()
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            output.seek(0)
            said = output.read()[-2000:].decode(errors="replace")
            raise SystemExit(f"{' '.join(argv)} ended with {process.returncode}:\n{said}")
    return taken, used.ru_utime + used.ru_stime

"""`scripts/bench cli`: commands as somebody types them, from the start of the process to its end.

The floor is a Python that does nothing. All are run in turn, so that a machine whose speed changes is as unfair to one as
to the other; processor time is that of the command alone, and of the cluster where that is its own.
"""

from __future__ import annotations

import os
import select
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

_DEFINITION = "name: one\nrun: echo hello\n"
_WAIT_S = 300.0


def commands(directory: Path, url: str, token: str, count: int, runtime: str) -> None:
    """Measure them with the cluster at `url`, and without any; steps have that runtime."""
    print(f"commands, from their start to their end, with the runtime {runtime}")
    file = directory / "one.yaml"
    file.write_text(_DEFINITION)
    pistage = [sys.executable, "-m", "pistage"]
    known = os.environ | {"PISTAGE_SERVER": url, "PISTAGE_TOKEN": token}
    alone = {name: value for name, value in os.environ.items() if name not in {"PISTAGE_SERVER", "PISTAGE_TOKEN"}}
    alone["PISTAGE_DATA_DIR"] = str(directory / "alone")
    wanted = {
        "python3 -c pass": ([sys.executable, "-c", "pass"], known),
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
            f"  {statistics.median(wall) / 1000 / floor:5.1f} times the floor, {statistics.median(cpu):.0f} ms of CPU"
        )


def time_command(argv: list[str], environ: dict[str, str], cwd: Path | None = None) -> tuple[float, float]:
    """Seconds of time, and of the processor. SystemExit with its output if it fails."""
    with tempfile.TemporaryFile() as output:
        started = time.perf_counter()
        process = subprocess.Popen(argv, env=environ, cwd=cwd, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        ending = os.pidfd_open(process.pid)
        if not select.select([ending], [], [], _WAIT_S)[0]:
            process.kill()
        _, status, used = os.wait4(process.pid, 0)
        taken = time.perf_counter() - started
        os.close(ending)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            output.seek(0)
            said = output.read()[-2000:].decode(errors="replace")
            raise SystemExit(f"{' '.join(argv)} ended with {process.returncode}:\n{said}")
    return taken, used.ru_utime + used.ru_stime

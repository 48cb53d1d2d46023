"""Runs the growth oracle. `run` prints what grows, and `mutants` checks that the oracle detects each mutant.

The exit code is 1 if something grows, or if a mutant survives.
"""

import argparse
import asyncio
import logging
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import virtual_time
from tests.support.growth.mutants import BY_NAME
from tests.support.raft_simulator.import_hook import install

#: These routes read a window of recent rows. The windows are narrowed so that the smaller history fills them.
_NARROWER_WINDOWS = (
    ("pistage.core.limits", "DEPLOYMENTS_KEPT: Final = 100", "DEPLOYMENTS_KEPT: Final = 20"),
    ("pistage.master.state.queries.access.audit_queries", "_PROBED_MAX: Final = 20_000", "_PROBED_MAX: Final = 10"),
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=("run", "mutants"))
    parser.add_argument("mutants", nargs="*", metavar="MUTANT", help=f"any of {', '.join(BY_NAME)}")
    parser.add_argument("--verbose", action="store_true", help="show the log of the masters and the agent")
    arguments = parser.parse_intermixed_args()
    if unknown := set(arguments.mutants) - BY_NAME.keys():
        parser.error(f"unknown mutants: {', '.join(sorted(unknown))}")
    logging.basicConfig(level=logging.INFO if arguments.verbose else logging.ERROR)
    return _run(arguments.mutants) if arguments.command == "run" else _kill(arguments.mutants or list(BY_NAME))


def _run(mutants: list[str]) -> int:
    install([*_NARROWER_WINDOWS, *(edit for name in mutants for edit in BY_NAME[name].edits)])
    virtual_time.install()
    from tests.support.growth.measurement import measure

    with (
        virtual_time.CLOCK.running(shares_context=True),
        tempfile.TemporaryDirectory() as directory,
        asyncio.Runner(loop_factory=virtual_time.VirtualLoop) as runner,
    ):
        findings, loops = runner.run(measure(Path(directory)))
    print("loops:", *sorted(loops))
    for line in findings:
        print("grows:", line)
    return 1 if findings else 0


def _kill(names: list[str]) -> int:
    """Run the oracle once with all the mutants, each of which must cause a finding that names its code."""
    command = [sys.executable, "-m", "tests.support.growth", "run", *names]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    findings = [line for line in output.splitlines() if line.startswith("grows:")]
    alive = [name for name in names if not any(BY_NAME[name].is_found_in(line) for line in findings)]
    for name in names:
        print(f"{name:36} {'ALIVE' if name in alive else 'killed':7} {BY_NAME[name].bug}")
    return 1 if alive else 0


if __name__ == "__main__":
    sys.exit(main())

"""The command line of `scripts/test`."""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack

from tests.support import changed_tests
from tests.support.paths import ROOT
from tests.support.suite.commands import REPORT, SetUpError, announce
from tests.support.suite.jobs import JOBS
from tests.support.suite.needs import is_ci
from tests.support.suite.quick_run import QUICK_JOB
from tests.support.suite.runner import Request, Runner


def main(words: Sequence[str]) -> int:
    request, minutes = parse(words)
    os.environ.pop("DOCKER_HOST", None)
    os.environ["PISTAGE_TEST_NIGHTLY"] = "1" * request.is_nightly
    REPORT.parent.mkdir(exist_ok=True)
    REPORT.write_text("")
    if request.measures_coverage:
        shutil.rmtree(ROOT / "build/coverage", ignore_errors=True)
    try:
        return 0 if asyncio.run(_run(request, minutes)) else 1
    except asyncio.CancelledError:
        announce("interrupted")
        return 130


def parse(words: Sequence[str]) -> tuple[Request, float | None]:
    """Return the request, and the minutes of an exploration."""
    parser = _parser()
    options, rest = parser.parse_known_args(words)
    names = []
    while rest and rest[0] in JOBS:
        names.append(rest.pop(0))
    if rest and not rest[0].startswith("-") and not (ROOT / rest[0].partition("::")[0]).exists():
        parser.error(f"{rest[0]!r} is neither a job nor a path in the repository; the jobs are {', '.join(JOBS)}")
    if options.explore is not None and (names or options.changed or not options.explore > 0):
        parser.error("--explore takes a positive number of minutes, and neither a job nor --changed")
    is_nightly = options.nightly or any(JOBS[name].is_nightly for name in names)
    has_all = options.all or is_nightly or is_ci()
    default = ["lint", QUICK_JOB.name]
    if has_all:
        default = [name for name, job in JOBS.items() if is_nightly or not job.is_nightly]
    files = changed_tests.select(options.changed) if options.changed else None
    if files == []:
        print("test: no test is near these changes", file=sys.stderr)
    request = Request(
        jobs=[job for name, job in JOBS.items() if name in (names or default)],
        names_jobs=bool(names),
        is_quick=not names and not has_all,
        files=files,
        pytest_arguments=rest,
        is_nightly=is_nightly,
        measures_coverage=options.coverage,
    )
    return request, options.explore


def _parser() -> argparse.ArgumentParser:
    jobs = (f"  {job.name:<11} {'nightly: ' * job.is_nightly}{job.summary}" for job in JOBS.values())
    parser = argparse.ArgumentParser(
        prog="scripts/test",
        usage="%(prog)s [JOB…] [OPTIONS] [PYTEST ARGUMENTS]",
        description="Run `lint`, the unit and released tests, and a fixed set of integration tests and journeys.\n"
        "If you name jobs or tests, run those instead.\n"
        "With CI=true, run all daytime jobs, install what they need (Debian, root), and count a skip as a failure.",
        epilog="\n".join(["jobs:", *jobs]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--all", action="store_true", help="run all daytime jobs, with what this machine has")
    add("--nightly", action="store_true", help="add further seeds, sizes and variants; without a JOB, run every job")
    add("--changed", nargs="?", const="main", metavar="BASE", help="add the tests nearest to changes since BASE (main)")
    add("--explore", type=float, metavar="MINUTES", help="run simulators and fuzzers with new seeds")
    add("--coverage", action="store_true", help="report the branch coverage of the tests that ran")
    return parser


async def _run(request: Request, minutes: float | None) -> bool:
    task, began, has_passed = asyncio.current_task(), time.monotonic(), False
    assert task
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # A second signal must not interrupt the cleanup.
        asyncio.get_running_loop().add_signal_handler(number, lambda: task.cancelling() or task.cancel())
    async with AsyncExitStack() as cleanup:
        runner = Runner(request, cleanup)
        try:
            has_passed = await (runner.explore(minutes) if minutes else runner.run())
        except* SetUpError as errors:
            announce("\n".join(map(str, errors.exceptions)))
        finally:
            for line in (*runner.verdicts, *runner.left_to_ci):
                announce(line)
    announce(
        f"{'passed' if has_passed else 'FAILED'} in {time.monotonic() - began:.0f} s; build/suite.txt has all times"
    )
    return has_passed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

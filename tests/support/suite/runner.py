"""Runs jobs one after the other, while the needs of later jobs are prepared in the background."""

import asyncio
import json
import math
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.support.nightly import EXPLORED_SEEDS
from tests.support.paths import ROOT
from tests.support.suite.commands import REPORT, SetUpError, announce, read_output, run_command
from tests.support.suite.jobs import JOBS, Job
from tests.support.suite.needs import NEEDS, is_ci, is_declined, variable_of
from tests.support.suite.providers import Providers
from tests.support.suite.quick_run import QUICK_JOB, QUICK_PATHS
from tests.support.suite.seeds import FAILING_SEEDS

_PYTEST: Final = (sys.executable, "-m", "pytest")
_COVERAGE: Final = (sys.executable, "-m", "coverage")
_MEMORY_BYTES_MIN: Final = 6 << 30
#: Each test has its own timeout, so only a hang outside the tests takes this long.
_JOB_TIMEOUT_S: Final = 4 * 3_600

#: The "files" and the "needs" of the selected tests, by the name of their job.
_Collected = dict[str, dict[str, list[str]]]


@dataclass(frozen=True, kw_only=True)
class Request:
    """What the caller of `scripts/test` asked for."""

    jobs: Sequence[Job]
    #: If the caller named no job, tests that are named run in whichever job they belong to.
    names_jobs: bool
    #: Whether to run only the quick tests of the jobs, which is the default outside CI.
    is_quick: bool
    #: The test files nearest to the changes, or None without `--changed`. A quick run adds them to its own tests, and
    #: any other run considers only them.
    files: Sequence[str] | None
    pytest_arguments: Sequence[str]
    is_nightly: bool
    measures_coverage: bool


@dataclass(frozen=True, kw_only=True)
class Work:
    """The selected part of a job."""

    job: Job
    files: Sequence[str] = ()
    needs: Sequence[str] = ()
    commands: Sequence[str] = ()


class Runner:
    """One call of `scripts/test`."""

    def __init__(self, request: Request, cleanup: AsyncExitStack) -> None:
        self._request = request
        self._scratch = _temporary_directory(cleanup)
        # Masters wait for their disks, and no test cuts the power, so tests write to memory if there is enough.
        has_memory = os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > _MEMORY_BYTES_MIN
        self._test_files = (_temporary_directory(cleanup, "/dev/shm") if has_memory else self._scratch) / "t"
        self._providers = Providers(self._scratch, cleanup)
        self.verdicts: list[str] = []
        self.left_to_ci: list[str] = []
        (self._scratch / "home").mkdir()

    async def run(self) -> bool:
        """Run the jobs and return whether all passed. Only a failure of `lint` or of collection stops the others."""
        async with asyncio.TaskGroup() as group:
            planning = group.create_task(self._plan())
            lint = JOBS["lint"]
            if lint in self._request.jobs and not await self._run_job(Work(job=lint, commands=lint.commands)):
                planning.cancel()
                return False
            plan = await planning
            await self._providers.install_packages({name for work in plan for name in work.job.provides})
            preparing = group.create_task(self._prepare(plan))
            results = [await self._run_job(work) for work in plan]
            preparing.cancel()
        if self._request.measures_coverage:
            results += [await run_command([*_COVERAGE, step], self._environ()) == 0 for step in ("combine", "report")]
        return all(results)

    async def explore(self, minutes: float) -> bool:
        """Run the tests that take a seed with new seeds, until one fails or the time is over."""
        _, jobs = await self._collect(["tests"], "--first-seed=0")
        files = sorted({file for tests in jobs.values() for file in tests["files"]})
        if not files:
            raise SetUpError("no selected test has the parameter `seed` and is free of needs")
        recorded, has_passed = (ROOT / FAILING_SEEDS).read_text(encoding="utf-8"), True
        deadline = time.time() + minutes * 60
        while has_passed:
            announce(f"exploring seeds from {(seed := random.choice(EXPLORED_SEEDS))}")
            options = (f"--first-seed={seed}", f"--explore-until={deadline}", "--dist=worksteal", "--exitfirst")
            has_passed = await self._run_pytest(files, 1, {}, *options)
            if time.time() > deadline:
                break
        found = (ROOT / FAILING_SEEDS).read_text(encoding="utf-8").removeprefix(recorded).splitlines()
        self.verdicts += [f"added to {FAILING_SEEDS}: {line}" for line in found]
        return has_passed

    async def _plan(self) -> list[Work]:
        """Return the work of each job except `lint`. A job's commands run unless tests were named."""
        request = self._request
        if request.is_quick:
            return await self._plan_quick_run()
        paths = _paths_of(request.jobs) if request.files is None else request.files
        if not paths:
            return []
        names_tests, collected = await self._collect(paths)
        is_partial = names_tests or request.files is not None
        jobs = JOBS.values() if is_partial and not request.names_jobs else request.jobs
        plan = [
            Work(job=job, **collected[job.name], commands=() if is_partial else job.commands)
            for job in jobs
            if job.name in collected
        ]
        if not plan and request.files is None:
            elsewhere = f"; there are some in {', '.join(collected)}" if collected else ""
            raise SetUpError(f"no test of these jobs is selected{elsewhere}")
        if not is_partial:
            empty = [job for job in request.jobs if job.paths and job.name not in collected]
            self.verdicts += [f"{job.name:<10} NOT RUN, because none of its tests is selected" for job in empty]
        return plan

    async def _plan_quick_run(self) -> list[Work]:
        """Return the quick tests, with the nearest tests of `--changed`. Tests that are named replace both."""
        names_tests, collected = await self._collect(QUICK_PATHS)
        if not names_tests:
            # The quick files also hold tests of other jobs, which may need root or an engine.
            collected = {name: tests for name, tests in collected.items() if name == QUICK_JOB.name}
            if self._request.files:
                _, nearest = await self._collect(self._request.files)
                collected = _merged(collected, nearest)
            self.left_to_ci = _left_to_ci(has_nearest=self._request.files is not None)
        if not collected:
            raise SetUpError("no test is selected; name a job or a path to select from other tests")
        return [Work(job=job, **collected[job.name]) for job in JOBS.values() if job.name in collected]

    async def _collect(self, paths: Iterable[str], *options: str) -> tuple[bool, _Collected]:
        """Return whether pytest's arguments name tests, and the files and needs of each job's selected tests."""
        file = self._scratch / "jobs.json"
        words = [*_PYTEST, *_default_paths(paths), *self._request.pytest_arguments, *options]
        with tempfile.TemporaryFile() as output:
            words += ["--collect-only", "-qq", f"--write-jobs={file}"]
            code = await run_command(words, self._environ(), output, output)
            if code not in {pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED} or not file.exists():
                raise SetUpError(f"the tests cannot be collected:\n{read_output(output)[-8_000:]}")
        written = json.loads(file.read_text())
        return written["names_tests"], written["jobs"]

    async def _prepare(self, plan: Iterable[Work]) -> None:
        for work in plan:
            for name in work.needs:
                if not NEEDS[name].is_property and not is_declined(name):
                    with suppress(SetUpError):  # the job reports it
                        await self._providers.prepare(name)

    async def _run_job(self, work: Work) -> bool:
        name, began = work.job.name, time.monotonic()
        announce(f"job {name}: {work.job.summary}")
        results, missing = [], []
        try:
            async with AsyncExitStack() as cleanup, asyncio.timeout(_JOB_TIMEOUT_S):
                variables = await self._provide(work.needs, cleanup)
                missing += [need for need in work.needs if variables.get(variable_of(need)) == "none"]
                results += [await run_command(command.split()) == 0 for command in work.commands]
                if work.files:
                    options = (
                        f"--job={name}",
                        "--dist=loadfile",
                        "--no-loadscope-reorder",
                        "-ptests.support.suite.run_order",
                    )
                    results.append(await self._run_pytest(work.files, work.job.workers_per_cpu, variables, *options))
        except (SetUpError, TimeoutError) as error:
            announce(str(error) or f"the job did not end in {_JOB_TIMEOUT_S} s")
            results.append(False)
        verdict = "passed" if all(results) else f"FAILED; repeat it with `{self._command_for(work.job)}`"
        left_out = f", but LEFT OUT the tests that need {', '.join(missing)}" if missing else ""
        self.verdicts.append(f"{name:<10} {time.monotonic() - began:5.0f} s  {verdict}{left_out}")
        return all(results)

    def _command_for(self, job: Job) -> str:
        return f"{'.ci/run' if is_ci() else 'scripts/test'} {job.name}{' --nightly' * self._request.is_nightly}"

    async def _provide(self, needs: Iterable[str], cleanup: AsyncExitStack) -> dict[str, str]:
        """Return the variables that locate the needs. A missing one is an error in CI, and 'none' elsewhere."""
        variables = {}
        for name in (name for name in needs if not NEEDS[name].is_property):
            try:
                location = "none" if is_declined(name) else await self._providers.provide(name, cleanup)
            except SetUpError as error:
                if is_ci() or name == "executable":  # its build is a test too
                    advice = f"To leave out its tests, set {variable_of(name)}=none."
                    raise SetUpError(f"the job needs {name}: {error}\n{advice}") from None
                announce(f"the tests that need {name} are LEFT OUT: {error}")
                location = "none"
            variables[variable_of(name)] = location
            if name == "engine" and location != "none":
                variables["DOCKER_HOST"] = location
        return variables

    async def _run_pytest(
        self, files: Sequence[str], workers_per_cpu: float, variables: Mapping[str, str], *options: str
    ) -> bool:
        cpus = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
        workers = min(math.ceil(workers_per_cpu * cpus), len(files))
        words = [
            *((*_COVERAGE, "run", "-m", "pytest") if self._request.measures_coverage else _PYTEST),
            *("-p", "tests.support.suite.timing_report", f"--parts={REPORT}"),
            *("--no-header", f"--numprocesses={workers if workers > 1 else 0}", *_default_paths(files), *options),
            *(f"--basetemp={self._test_files}", "-o", "tmp_path_retention_policy=failed"),
            *self._request.pytest_arguments,
        ]
        return await run_command(words, {**self._environ(), **variables}) == 0

    def _environ(self) -> dict[str, str]:
        """Return an environment without anything of the caller's shell, home, configuration or Docker engine."""
        return {
            "PATH": os.environ.get("PATH", "/usr/local/bin:/usr/bin:/bin"),
            "HOME": str(self._scratch / "home"),
            "TMPDIR": tempfile.gettempdir(),
            "LANG": "C.UTF-8",
            "CI": str(is_ci()).lower(),
            "DOCKER_HOST": f"unix://{self._scratch}/no-engine.sock",
            "PISTAGE_TEST_NIGHTLY": "1" * self._request.is_nightly,
            "COVERAGE_RCFILE": str(ROOT / "tests/coverage.toml") * self._request.measures_coverage,
        }


def _paths_of(jobs: Sequence[Job]) -> list[str]:
    """Return the paths to collect for these jobs."""
    if all(job in jobs for job in JOBS.values() if not job.is_nightly):
        return ["tests"]  # which also finds a test that is outside the paths of all jobs
    return sorted({path.partition("::")[0] for job in jobs for path in job.paths})


def _merged(first: _Collected, second: _Collected) -> _Collected:
    merged = first | second
    for job in first.keys() & second.keys():
        merged[job] = {key: sorted({*first[job][key], *second[job][key]}) for key in ("files", "needs")}
    return merged


def _left_to_ci(*, has_nearest: bool) -> list[str]:
    """Return the lines that tell what a quick run leaves out, and how to run that."""
    others = [job.name for job in JOBS.values() if job.paths and not job.is_nightly and job is not QUICK_JOB]
    rest = "rest of the jobs" if has_nearest else "jobs"
    nearest = "" if has_nearest else "`scripts/test --changed` adds the tests nearest to your changes, and "
    return [
        f"left to CI: the other integration tests, and the {rest} {', '.join(others)}",
        f"{nearest}`scripts/test --all` runs all of these",
    ]


def _default_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the option that makes pytest collect these paths, unless its arguments name tests."""
    return ("-o", f"testpaths={' '.join(paths)}")


def _temporary_directory(cleanup: AsyncExitStack, parent: str | None = None) -> Path:
    directory = tempfile.TemporaryDirectory(prefix="pistage-test.", dir=parent, ignore_cleanup_errors=True)
    return Path(cleanup.enter_context(directory))

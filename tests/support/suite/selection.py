"""A pytest plugin that selects tests by job and by day or night, and skips those whose needs are missing.

With CI=true a skip is a failure, unless the test needs a property that the machine lacks or a need that was declined.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

import pytest

from tests.support import nightly
from tests.support.paths import ROOT
from tests.support.suite.jobs import JOBS, Job, job_of
from tests.support.suite.needs import NEEDS, is_ci, is_declined, require

_MAY_SKIP: Final = pytest.StashKey[bool]()


def needs_of(item: pytest.Item) -> set[str]:
    return {mark.name for mark in item.iter_markers()} & NEEDS.keys()


def keep_only(config: pytest.Config, items: list[pytest.Item], is_kept: Callable[[pytest.Item], bool]) -> None:
    """Deselect the other tests."""
    dropped = {item for item in items if not is_kept(item)}
    config.hook.pytest_deselected(items=list(dropped))
    items[:] = [item for item in items if item not in dropped]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--job", choices=list(JOBS), help="run only the tests of this job of scripts/test")
    parser.addoption("--write-jobs", type=Path, metavar="FILE", help="write each job's files and needs as JSON")


def pytest_configure(config: pytest.Config) -> None:
    for name, need in NEEDS.items():
        config.addinivalue_line("markers", f"{name}: a need of the test ({need.hint})")


@pytest.hookimpl(tryfirst=True)  # before `-m` reads the markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect other jobs' tests, and by day the nightly tests, unless tests are requested by name."""
    _mark_other_cases_as_nightly(items)
    for item in items:
        if (mark := item.get_closest_marker("nightly")) and not ROOT.joinpath(*mark.args).is_file():
            raise pytest.UsageError(f"{item.nodeid}: nightly(FILE) names no file of tests")
        if config.getoption("--write-jobs"):
            _job_of(item)  # also checks the tests that are deselected below
    if not nightly.IS_NIGHTLY and not any("::" in asked for asked in config.args):
        keep_only(config, items, lambda item: not item.get_closest_marker("nightly"))
    if name := config.getoption("--job"):
        keep_only(config, items, lambda item: _job_of(item).name == name)


def pytest_collection_finish(session: pytest.Session) -> None:
    if not (file := session.config.getoption("--write-jobs")):
        return
    jobs: defaultdict[str, dict[str, set[str]]] = defaultdict(lambda: {"files": set(), "needs": set()})
    for item in session.items:
        job = jobs[_job_of(item).name]
        job["files"].add(item.nodeid.partition("::")[0])
        job["needs"] |= needs_of(item)
    names_tests = session.config.args_source is pytest.Config.ArgsSource.ARGS
    file.write_text(json.dumps({"names_tests": names_tests, "jobs": jobs}, default=sorted))


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item: pytest.Item) -> None:
    # A property comes last, because its probe may use another need.
    for name in sorted(needs_of(item), key=lambda name: (not is_declined(name), NEEDS[name].is_property, name)):
        item.stash[_MAY_SKIP] = is_declined(name) or NEEDS[name].is_property
        require(name)
    item.stash[_MAY_SKIP] = False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if not hasattr(report, "wasxfail") and not item.stash.get(_MAY_SKIP, False):
        _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped and is_ci():
        report.outcome = "failed"
        report.longrepr = f"skipped although CI=true; declare each need of the test with a marker: {report.longrepr}"


def _job_of(item: pytest.Item) -> Job:
    needs = needs_of(item)
    if job := job_of(item.nodeid, needs, is_nightly=bool(item.get_closest_marker("nightly"))):
        return job
    raise pytest.UsageError(
        f"{item.nodeid} belongs to no job: none takes its path and provides its needs {sorted(needs)}. "
        "Extend a job in tests/support/suite/jobs.py, or mark the test as nightly if a nightly job fits."
    )


def _mark_other_cases_as_nightly(items: list[pytest.Item]) -> None:
    """Mark the cases that `by_day` does not list. If it matches no case, all run, so no test is dropped silently."""
    cases = defaultdict(list)
    for item in items:
        if isinstance(item, pytest.Function) and (mark := item.get_closest_marker("by_day")):
            is_named = any(value in mark.args for value in item.callspec.params.values())
            cases[item.nodeid.partition("[")[0]].append((item, is_named))
    for of_a_test in cases.values():
        others = [item for item, is_named in of_a_test if not is_named]
        if len(others) < len(of_a_test):
            for item in others:
                item.add_marker(pytest.mark.nightly(item.path))

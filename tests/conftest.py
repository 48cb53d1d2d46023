"""What all tests share: a test may not be skipped for want of an engine or a cluster that scripts/test promised."""

import gc
import os
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator

import pytest

from tests.support import nightly
from tests.support.paths import ROOT

# Hundreds of processes start from the same sources, and half of their start is compiling those if nobody may keep it.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
pytest.register_assert_rewrite("tests.support.agent", "tests.support.core", "tests.support.e2e", "tests.support.master")


@pytest.fixture(autouse=True)
def modest_agents() -> Iterator[pytest.MonkeyPatch]:
    """Agents in this process work and keep their caches on a nearly full machine. Disks up to 128 MiB are as usual."""
    with pytest.MonkeyPatch.context() as patch:  # the fixture would be undone later than tests expect
        if disk_space := sys.modules.get("pistage.agent.disk_space"):
            patch.setattr(disk_space, "_MINIMUM_BYTES", 16 << 20)
            patch.setattr(disk_space, "_HEADROOM_BYTES", 64 << 20)
        yield patch


@pytest.fixture
def in_background() -> Iterator[None]:
    """Let tests that wait for other processes go first: this one has the processor for as long as it runs."""
    try:
        os.nice(-1)  # only who may do this could come back
    except PermissionError:
        yield
        return
    os.nice(6)  # a third of an equal share: with less, it would keep its worker for most of a run
    yield
    os.nice(-5)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out by day what is for the night, unless tests are asked for by name."""
    _leave_other_cases_to_the_night(items)
    marks = {item: mark for item in items if (mark := item.get_closest_marker("nightly"))}
    for item, mark in marks.items():
        if not ROOT.joinpath(*mark.args).is_file():
            raise pytest.UsageError(f"{item.nodeid}: nightly(FILE) names no file of tests")
    if marks and not nightly.IS_NIGHTLY and not any("::" in asked for asked in config.args):
        config.hook.pytest_deselected(items=list(marks))
        items[:] = [item for item in items if item not in marks]


def _leave_other_cases_to_the_night(items: list[pytest.Item]) -> None:
    """Mark as nightly the cases that `by_day` does not name. If it names none, all run: no test drops out unseen."""
    cases = defaultdict(list)
    for item in items:
        if mark := item.get_closest_marker("by_day"):
            is_named = any(value in mark.args for value in item.callspec.params.values())
            cases[item.nodeid.partition("[")[0]].append((item, is_named))
    for of_a_test in cases.values():
        others = [item for item, is_named in of_a_test if not is_named]
        if len(others) < len(of_a_test):
            for item in others:
                item.add_marker(pytest.mark.nightly(item.path))


def pytest_collection_finish() -> None:
    """The thousands of collected tests stay until the end; looking through them again and again took a tenth."""
    gc.freeze()
    gc.set_threshold(10_000)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and item.get_closest_marker("engine") and os.environ.get("PISTAGE_TEST_ENGINE") == "required":
        report.outcome = "failed"
        report.longrepr = f"skipped although there is an engine: {report.longrepr}"
    elif report.skipped and item.get_closest_marker("kubernetes") and os.environ.get("PISTAGE_TEST_KUBERNETES"):
        report.outcome = "failed"
        report.longrepr = f"skipped although there is a cluster: {report.longrepr}"
    return report

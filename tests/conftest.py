"""Fixtures and pytest hooks for all tests.

The hooks select nightly tests, and turn a skip into a failure if `scripts/test` has provided the Docker engine or
Kubernetes cluster that the test needs.
"""

import asyncio
import gc
import os
import socket
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Any

import pytest

from tests.support import nightly
from tests.support.paths import ROOT

# Tests start hundreds of processes. Without cached bytecode, each spends half of its startup time compiling.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
pytest.register_assert_rewrite("tests.support.agent", "tests.support.core", "tests.support.e2e", "tests.support.master")


@pytest.fixture(autouse=True)
def modest_agents() -> Iterator[pytest.MonkeyPatch]:
    """Lower the free-space limits of in-process agents, so that they work and cache on a nearly full machine.

    Disks of up to 128 MiB are unaffected.
    """
    with pytest.MonkeyPatch.context() as patch:  # the `monkeypatch` fixture would be undone too late
        if disk_space := sys.modules.get("pistage.agent.disk_space"):
            patch.setattr(disk_space, "_MINIMUM_BYTES", 16 << 20)
            patch.setattr(disk_space, "_HEADROOM_BYTES", 64 << 20)
        yield patch


@pytest.fixture(autouse=True, scope="session")
def late_connections_are_closed() -> Iterator[None]:
    """Make every event loop close a connection whose server was closed just after accepting it.

    asyncio creates the transport one loop iteration after `accept`. If the server closes in between, the socket leaks,
    and its `ResourceWarning` fails whichever test is running at the next garbage collection. There is no public hook
    for that moment, and fake servers are started in too many ways to drain each one.
    """
    set_up = asyncio.SelectorEventLoop._accept_connection2

    async def set_up_or_close(
        loop: asyncio.AbstractEventLoop, factory: Any, accepted: socket.socket, *rest: Any
    ) -> None:
        servers = [one for one in rest if isinstance(one, asyncio.Server)]
        if not all(server.sockets for server in servers):
            accepted.close()
            return
        await set_up(loop, factory, accepted, *rest)
        if not all(server.sockets for server in servers):  # aiohttp's shutdown would miss it, and wait for a minute
            with suppress(OSError):  # already closed
                accepted.shutdown(socket.SHUT_RDWR)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.SelectorEventLoop, "_accept_connection2", set_up_or_close)
        yield


@pytest.fixture
def unpatched_accept(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo `late_connections_are_closed`, to test a server that must close such connections itself."""
    monkeypatch.delattr(asyncio.SelectorEventLoop, "_accept_connection2")  # exposes the inherited method


@pytest.fixture
def in_background() -> Iterator[None]:
    """Lower the priority of a CPU-bound test, so that tests that wait for other processes run first."""
    try:
        os.nice(-1)  # check that the priority can be restored afterwards
    except PermissionError:
        yield
        return
    os.nice(6)  # a third of an equal share; with less, the test would block its worker for most of the run
    yield
    os.nice(-5)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect nightly tests in a normal run, unless tests are requested by name."""
    _leave_other_cases_to_the_night(items)
    marks = {item: mark for item in items if (mark := item.get_closest_marker("nightly"))}
    for item, mark in marks.items():
        if not ROOT.joinpath(*mark.args).is_file():
            raise pytest.UsageError(f"{item.nodeid}: nightly(FILE) names no file of tests")
    if marks and not nightly.IS_NIGHTLY and not any("::" in asked for asked in config.args):
        config.hook.pytest_deselected(items=list(marks))
        items[:] = [item for item in items if item not in marks]


def _leave_other_cases_to_the_night(items: list[pytest.Item]) -> None:
    """Mark the cases that `by_day` does not list as nightly.

    If it matches no case, all run, so no test is dropped silently.
    """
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
    """Exclude the collected tests from garbage collection, which spent a tenth of the run time scanning them."""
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

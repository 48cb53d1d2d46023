"""A pytest plugin that reports test time and failures by folder.

`scripts/test` prints the report and saves it (`--parts`).

A test's CPU time covers its worker and the child processes that exited during the test. So a shared server is charged
to the test that stops it, and Docker, Kubernetes and the browser appear only in the machine's total.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from _pytest.terminal import TerminalReporter

from tests.support import program

_SLOWEST_PRINTED: Final = 10
_SLOWEST_KEPT: Final = 300
_HEADING: Final = f"{'wall s':>7} {'CPU s':>7} {'servers':>7} {'tests':>6}"

#: Amounts by their name: `wall_s`, `cpu_s`, `servers`, `tests` and `failed`.
Cost = Counter[str]


class Meter:
    """Adds the resource usage of each test phase to its report, in the process that runs the test."""

    def __init__(self) -> None:
        self._before = _used()

    def pytest_collection_finish(self) -> None:
        self._before = _used()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, Any]:
        report = yield
        before, self._before = self._before, _used()
        report.used = {name: amount - before[name] for name, amount in self._before.items()}
        return report


class Parts:
    """Adds up the reports of all workers."""

    def __init__(self, kept_in: Path | None) -> None:
        self._kept_in = kept_in
        self._collected: Counter[str] = Counter()
        self._costs: defaultdict[str, Cost] = defaultdict(Counter)
        self._began = time.monotonic()
        self._busy_before_s = _busy_s()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if session.items:  # with xdist, only the workers collect items
            self._collected = Counter(part_of(item.nodeid) for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, node: Any, ids: list[str]) -> None:
        self._collected = Counter(map(part_of, ids))

    def pytest_runtest_logreport(self, report: Any) -> None:
        cost = self._costs[report.nodeid]
        cost.update(getattr(report, "used", {}))  # the report of a crashed worker has none
        cost.update(wall_s=report.duration, tests=report.when == "teardown", failed=report.failed)

    def pytest_terminal_summary(self, terminalreporter: TerminalReporter) -> None:
        terminalreporter.section("parts")
        for line in [*self._slowest(self._costs, _SLOWEST_PRINTED), "", *self._folders()]:
            terminalreporter.line(line)
        if self._kept_in:
            files = self._summed(lambda nodeid: nodeid.partition("::")[0])
            lines = [*self._folders(), "", *self._slowest(files, len(files)), ""]
            with self._kept_in.open("a") as kept:
                print("", *lines, *self._slowest(self._costs, _SLOWEST_KEPT), sep="\n", file=kept)
            terminalreporter.line(f"with each file and the slowest tests: {self._kept_in}")

    def _folders(self) -> Iterator[str]:
        parts = self._summed(part_of)
        yield _HEADING
        for part, cost in _by_wall_time(parts):
            cut = self._collected[part] - cost["tests"]
            yield _line(part, cost) + (f", {cut} NOT RUN" if cut else "")
        for part in self._collected.keys() - parts.keys():
            yield f"{_line(part, Counter())}, {self._collected[part]} NOT RUN"
        yield _line("all", sum(parts.values(), Counter()))
        yield f"{time.monotonic() - self._began:7.1f} {_busy_s() - self._busy_before_s:7.1f} {'':14}  the whole machine"

    def _slowest(self, costs: dict[str, Cost], count: int) -> list[str]:
        return [_HEADING, *(_line(name, cost) for name, cost in _by_wall_time(costs)[:count])]

    def _summed(self, group_of: Callable[[str], str]) -> dict[str, Cost]:
        groups: defaultdict[str, Cost] = defaultdict(Counter)
        for nodeid, cost in self._costs.items():
            groups[group_of(nodeid)].update(cost)
        return groups


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--parts", type=Path, metavar="FILE", help="append the costs of folders, files and tests")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Meter())
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Parts(config.getoption("--parts")))


def part_of(nodeid: str) -> str:
    """Return the folder of a test, at most three levels deep."""
    return "/".join(nodeid.partition("::")[0].split("/")[:-1][:3])


def _by_wall_time(costs: dict[str, Cost]) -> list[tuple[str, Cost]]:
    return sorted(costs.items(), key=lambda item: -item[1]["wall_s"])


def _line(name: str, cost: Cost) -> str:
    failed = f", {cost['failed']} FAILED" if cost["failed"] else ""
    return f"{cost['wall_s']:7.1f} {cost['cpu_s']:7.1f} {cost['servers']:7} {cost['tests']:6}  {name}{failed}"


def _used() -> dict[str, float]:
    return {"cpu_s": sum(os.times()[:4]), "servers": program.started["serve"] + program.started["dev"]}


def _busy_s() -> float:
    """Return the CPU time of all processes since boot, or 0 on systems other than Linux."""
    try:
        user, nice, system, _idle, _waiting, *interrupts = Path("/proc/stat").read_text().split()[1:8]
    except OSError:
        return 0
    return sum(map(int, (user, nice, system, *interrupts))) / os.sysconf("SC_CLK_TCK")

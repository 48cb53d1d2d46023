"""The pytest plugin that runs the collected tests once unmutated, and then against each mutant that they cover."""

from __future__ import annotations

import json
import multiprocessing
import os
import resource
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from itertools import zip_longest
from pathlib import Path
from typing import Final, TypeVar

import coverage
import pytest

from tests.support.mutation.operators import SourceEdit, edits_of
from tests.support.mutation.patching import LoadedModule

T = TypeVar("T")
_UNMUTATED_TIMEOUT_S: Final = 900
_SLOWDOWN_MAX: Final = 3
_MEMORY_BYTES_MAX: Final = 2 << 30  # a mutant may allocate in an endless loop


class MutantVerdict(StrEnum):
    KILLED = "killed"
    TIMED_OUT = "timed out"
    SURVIVED = "survived"
    UNCOVERED = "uncovered"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutate", type=json.loads, action="append", help="a source file and its line numbers, as JSON")
    parser.addoption("--grace", type=float, help="seconds added to each test's time limit")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_MutationRun(dict(config.option.mutate), config.option.grace))


@dataclass(kw_only=True)
class _Baseline:
    """What one test did without a mutant, and the mutants that it has killed since."""

    index: int
    duration_s: float
    lines: dict[str, set[int]]
    kills: int = 0


class _MutationRun:
    def __init__(self, changed: dict[str, list[int]], grace_s: float) -> None:
        self._changed, self._grace_s = changed, grace_s
        self._items: Sequence[pytest.Item] = ()
        self._failure = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failure = f"{report.nodeid}\n{report.longreprtext}"

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""  # no progress dots

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("the tests cannot be collected", 2)
        self._items = session.items
        modules = {path: LoadedModule(Path(path)) for path in self._changed}
        print(f"running {len(self._items)} tests without a mutant", flush=True)
        try:
            baselines = _in_child(lambda: self._measure([module.file for module in modules.values()]))
        except TimeoutError:
            baselines = "timed out"
        if isinstance(baselines, str):
            pytest.exit(f"a test fails without a mutant: {baselines}", 2)
        for path, module in modules.items():
            counts = Counter(self._judge_module(path, module, baselines))
            print(f"{path}: {', '.join(f'{counts[one]} {one}' for one in MutantVerdict)}", flush=True)
            session.testsfailed += counts[MutantVerdict.SURVIVED] + counts[MutantVerdict.UNCOVERED]
        return True

    def _measure(self, files: list[str]) -> list[_Baseline] | str:
        """Return the duration and coverage of each test, or the first failure."""
        tracer = coverage.Coverage(data_file=None, config_file=False, include=files)
        tracer.set_option("run:core", "ctrace")  # the default of newer Pythons has no contexts
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        baselines = []
        with tracer.collect():
            for index, (item, following) in enumerate(zip_longest(self._items, self._items[1:])):
                tracer.switch_context(str(index))
                started = os.times().elapsed  # tests may replace the clocks of `time`
                if not self._passes(item, following, _UNMUTATED_TIMEOUT_S):
                    return self._failure
                baselines.append(_Baseline(index=index, duration_s=os.times().elapsed - started, lines={}))
        measured = tracer.get_data()
        for baseline in baselines:
            measured.set_query_context(str(baseline.index))
            baseline.lines = {file: set(measured.lines(file) or ()) for file in files}
        return baselines

    def _judge_module(self, path: str, module: LoadedModule, baselines: list[_Baseline]) -> Iterator[MutantVerdict]:
        for edit in edits_of(module.source):
            if not set(edit.lines).isdisjoint(self._changed[path]):
                covering = [one for one in baselines if one.lines[module.file] & edit.trigger_lines]
                verdict = self._judge(module, edit, covering) if covering else MutantVerdict.UNCOVERED
                if verdict is not MutantVerdict.KILLED:
                    print(f"{path}:{edit.line}: {verdict}: {' '.join(edit.old.split())}  ->  {edit.new}", flush=True)
                yield verdict

    def _judge(self, module: LoadedModule, edit: SourceEdit, covering: list[_Baseline]) -> MutantVerdict:
        """Run the tests against a mutant until one fails, starting with the cheapest per kill."""
        tests = sorted(covering, key=lambda one: one.duration_s / (1 + one.kills))

        def find_killer() -> int | None:
            module.mutate(edit)
            items = [self._items[one.index] for one in tests]
            for rank, (item, following) in enumerate(zip_longest(items, items[1:])):
                if not self._passes(item, following, self._grace_s + _SLOWDOWN_MAX * tests[rank].duration_s):
                    return rank
            return None

        try:
            if (killer := _in_child(find_killer)) is None:
                return MutantVerdict.SURVIVED
        except TimeoutError:
            return MutantVerdict.TIMED_OUT
        tests[killer].kills += 1
        return MutantVerdict.KILLED

    def _passes(self, item: pytest.Item, following: pytest.Item | None, timeout_s: float) -> bool:
        signal.setitimer(signal.ITIMER_REAL, timeout_s)  # SIGALRM has no handler, so it ends the process
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        signal.setitimer(signal.ITIMER_REAL, 0)
        return not self._failure


def _in_child(work: Callable[[], T]) -> T:
    """Return the result of `work` in a forked process, and kill what it left. Raises TimeoutError after SIGALRM."""
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def run() -> None:
        os.setsid()
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
        sender.send(work())

    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    assert child.pid is not None
    sender.close()
    try:
        result: T = receiver.recv()
    except EOFError:
        child.join(_UNMUTATED_TIMEOUT_S)
        if child.exitcode == -signal.SIGALRM:
            raise TimeoutError from None
        pytest.exit(f"a test process crashed with status {child.exitcode}", 2)
    finally:
        receiver.close()
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.join()
    return result

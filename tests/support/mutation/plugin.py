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
from typing import Final

import coverage
import pytest

from tests.support.mutation.operators import SourceEdit
from tests.support.mutation.patching import LoadedModule, cache_clearers

_UNMUTATED_TIMEOUT_S: Final = 900
_SLOWDOWN_MAX: Final = 3
_MEMORY_BYTES_MAX: Final = 2 << 30  # a mutant may allocate in an endless loop


class MutantVerdict(StrEnum):
    KILLED = "killed"
    TIMED_OUT = "timed out"
    CRASHED = "crashed"
    SURVIVED = "survived"
    UNCOVERED = "uncovered"
    INCONCLUSIVE = "inconclusive"
    NOT_APPLIED = "not applied"


_DETECTED: Final = frozenset({MutantVerdict.KILLED, MutantVerdict.TIMED_OUT, MutantVerdict.CRASHED})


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
        self._skips: Counter[str] = Counter()
        self._cache_clearers: list[Callable[[], None]] = []
        self._passed_controls: set[tuple[int, ...]] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failure = f"{report.nodeid}\n{report.longreprtext}"
        elif report.skipped and isinstance(report.longrepr, tuple):
            self._skips[f"{report.location[0]}: {report.longrepr[2].removeprefix('Skipped: ')}"] += 1

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self._skips[f"{report.nodeid}: the whole file"] += 1

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""  # no progress dots

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("the tests cannot be collected", 2)
        self._items = session.items
        modules = {path: LoadedModule(Path(path), lines) for path, lines in self._changed.items()}
        files = sorted({file for one in modules.values() for edit in one.edits for file in one.triggers(edit)})
        self._cache_clearers = cache_clearers(files)
        print(f"running {len(self._items)} tests without a mutant", flush=True)
        baselines = _in_child(lambda: self._measure(files))
        if isinstance(baselines, str):
            pytest.exit(f"a test fails without a mutant: {baselines}", 2)
        for path, module in modules.items():
            counts = Counter(self._judge_module(path, module, baselines))
            print(f"{path}: {', '.join(f'{counts[one]} {one}' for one in MutantVerdict if counts[one])}", flush=True)
            session.testsfailed += sum(counts[one] for one in counts.keys() - _DETECTED)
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
        for reason, count in self._skips.items():
            print(f"{count} skipped in the sandbox: {reason}", flush=True)
        measured = tracer.get_data()
        for baseline in baselines:
            measured.set_query_context(str(baseline.index))
            baseline.lines = {file: set(measured.lines(file) or ()) for file in files}
        return baselines

    def _judge_module(self, path: str, module: LoadedModule, baselines: list[_Baseline]) -> Iterator[MutantVerdict]:
        for edit in module.edits:
            triggers = module.triggers(edit).items()
            covering = [one for one in baselines if any(one.lines[file] & lines for file, lines in triggers)]
            verdict = self._judge(module, edit, covering) if covering else MutantVerdict.UNCOVERED
            if verdict is not MutantVerdict.KILLED:
                print(f"{path}:{edit.line}: {verdict}:", *edit.old.split(), " -> ", *edit.new.split(), flush=True)
            yield verdict

    def _judge(self, module: LoadedModule, edit: SourceEdit, covering: list[_Baseline]) -> MutantVerdict:
        """Run the tests, cheapest per kill first, until one fails that passes in the same order without the mutant."""
        tests = sorted(covering, key=lambda one: one.duration_s / (1 + one.kills))
        while tests:
            verdict, prefix = self._run(tests, lambda: module.mutate(edit))
            if verdict not in _DETECTED:
                return verdict if len(tests) == len(covering) else MutantVerdict.INCONCLUSIVE
            key = tuple(one.index for one in prefix)
            # An earlier control run says nothing about the load that may have caused a timeout.
            if key not in self._passed_controls or verdict is MutantVerdict.TIMED_OUT:
                control, started = self._run(prefix, lambda: True)
                if control in _DETECTED:
                    print(f"{self._items[started[-1].index].nodeid} failed in a control run", flush=True)
                    tests.remove(started[-1])
                    continue
            self._passed_controls.add(key)
            prefix[-1].kills += 1
            return verdict
        return MutantVerdict.INCONCLUSIVE

    def _run(self, tests: list[_Baseline], mutate: Callable[[], bool]) -> tuple[MutantVerdict, list[_Baseline]]:
        """Run tests in a child until one fails. Return the unconfirmed verdict and the tests that were started."""
        started = multiprocessing.RawValue("i", 0)  # shared memory outlives a crash

        def run() -> MutantVerdict:
            is_applied = mutate()
            items = [self._items[one.index] for one in tests]
            for test, item, following in zip(tests, items, [*items[1:], None], strict=True):
                started.value += 1
                if not self._passes(item, following, self._grace_s + _SLOWDOWN_MAX * test.duration_s):
                    return MutantVerdict.KILLED
            return MutantVerdict.SURVIVED if is_applied else MutantVerdict.NOT_APPLIED

        verdict = _in_child(run)
        return verdict if started.value else MutantVerdict.NOT_APPLIED, tests[: started.value]

    def _passes(self, item: pytest.Item, following: pytest.Item | None, timeout_s: float) -> bool:
        for clear in self._cache_clearers:
            clear()
        signal.setitimer(signal.ITIMER_REAL, timeout_s)  # SIGALRM has no handler, so it ends the process
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        signal.setitimer(signal.ITIMER_REAL, 0)
        return not self._failure


def _in_child[T](work: Callable[[], T]) -> T | MutantVerdict:
    """Return the result of `work` in a forked process, or else how it died. Kill the processes that it left."""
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
        return MutantVerdict.TIMED_OUT if child.exitcode == -signal.SIGALRM else MutantVerdict.CRASHED
    finally:
        receiver.close()
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.join()
    return result

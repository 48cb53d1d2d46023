"""Tests of recognizing a finished test run. The samples are from pytest 9, xdist 3, Jest 30, gotestsum and Vitest 3."""

from random import Random

import pytest
from pistage.core.splitting.runner_summaries import RunnerOutput, RunnerSummary

HEADING = "=========== short test summary info ============\nFAILED test_0.py::test_b - assert 0\n"
BANNER = "!!!!!!!!!!!! xdist.dsession.Interrupted: stopping after 1 failures !!!!!!!!!!!!!\n"
TOTALS = "1 failed, 12 passed in 0.67s\n"
JEST = "Test Suites: 1 failed, 1 passed, {} total\nTests:       1 failed, 1 skipped, 1 todo, 5 passed, 8 total\n"
GO = "=== Failed\n=== FAIL: a TestA (1.00s)\n\nDONE 8 tests, 2 skipped, 1 failure in 3.037s\n"


def summary_in(output: str) -> RunnerSummary:
    runner = RunnerOutput()
    runner.feed(1, output.encode())
    return runner.summary


@pytest.mark.parametrize(
    ("output", "summary"),
    [
        (HEADING + TOTALS, RunnerSummary(tests=13)),
        (f"{HEADING}\x1b[31m=== \x1b[1m1 failed\x1b[0m, 2 passed in 62.55s (0:01:02) ===\r\n", RunnerSummary(tests=3)),
        (f"{HEADING}1 failed, 2 skipped, 4 deselected, 8 xfailed, 16 warnings in 1.00s\n", RunnerSummary(tests=11)),
        (f"3 passed in 0.01s\n{TOTALS}", RunnerSummary(tests=13, passes=1)),
        (JEST.format("2"), RunnerSummary(tests=8, failed_suites=1)),
        (GO, RunnerSummary(tests=8)),
    ],
    ids=["pytest", "colors", "other outcomes", "nested pytest", "Jest", "gotestsum"],
)
def test_a_finished_runner_has_a_summary(output: str, summary: RunnerSummary) -> None:
    assert summary_in(output) == summary


UNFINISHED = {
    "no output": "",
    "pytest -x": HEADING + BANNER + TOTALS,
    "pytest.exit": f"{HEADING}{TOTALS}! _pytest.outcomes.Exit: a reason as wide as the terminal !\n",
    "xdist crash": f"=== xdist: worker gw0 crashed and worker restarting disabled ===\n{HEADING}{TOTALS}",
    "pytest -qq": HEADING,
    "jest --bail": JEST.format("2 of 3"),
    "gotestsum --max-fails": f"{GO}\nERROR ending test run because max failures was reached\n",
    "vitest --bail": "      Tests  1 failed | 1 passed | 1 skipped | 1 todo (8)\n",
}


@pytest.mark.parametrize("name", UNFINISHED)
def test_a_stopped_or_unknown_runner_has_none(name: str) -> None:
    assert summary_in(UNFINISHED[name]).tests is None


def test_only_summaries_without_a_failure_count_as_passes() -> None:
    passing = "1 xfailed in 0.1s\n== no tests ran in 0.01s ==\nTests:  2 passed, 2 total\nDONE 1 test in 1.0s\n"
    assert summary_in(f"{passing}{TOTALS}{JEST.format(2)}{GO}12 files checked in 0.5s\n").passes == 4


def test_chunks_and_other_output_do_not_change_the_summary() -> None:
    noise = ["\n", "E   assert 0\n", "\x1b[31m", "9" * 5_000 + "\n", "é\r", "\x1b]0;a title without an end"]
    for rng in map(Random, range(200)):
        before, after = ("".join(rng.choices(noise, k=rng.randrange(4))) for _ in range(2))
        banner = rng.choice(("", BANNER))
        output, runner = f"{before}\n{HEADING}{banner}{after}\n{TOTALS}".encode(), RunnerOutput()
        while output:
            size = rng.choice((1, 7, 100, 10_000))
            runner.feed(1, output[:size])
            runner.feed(2, rng.choice(noise).encode())
            output = output[size:]
        assert runner.summary == RunnerSummary(tests=None if banner else 13)

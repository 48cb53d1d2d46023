"""A pytest plugin that explores new random seeds, and keeps those that fail as tests.

A test with the parameter `seed` must pass for any integer. `--first-seed N` runs only these tests, each with as many
seeds from N as it lists itself, and at least one. A failing case is appended to `tests/failing-seeds.txt`. The cases in
that file run whenever their test does.
"""

import math
import time
from collections.abc import Generator
from functools import cache
from pathlib import Path
from random import Random
from typing import Final

import pytest

from tests.support.suite.selection import keep_only, needs_of

FAILING_SEEDS: Final = "tests/failing-seeds.txt"


@cache
def load_failures(root: Path) -> dict[str, int]:
    """Return the seed of each recorded case, by its test ID."""
    lines = (root / FAILING_SEEDS).read_text(encoding="utf-8-sig").splitlines()
    records = (line.split(maxsplit=1) for line in lines if line.strip() and not line.startswith("#"))
    try:
        return {test_id.strip(): int(seed) for seed, test_id in records}
    except ValueError:
        raise pytest.UsageError(f"each line of {FAILING_SEEDS} must have a seed and then a test ID") from None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--first-seed", type=int, metavar="N", help="run the tests that take a seed, with seeds from N")
    parser.addoption("--explore-until", type=float, default=math.inf, help="start no test after this Unix time")


@pytest.hookimpl(tryfirst=True)  # before pytest reads `parametrize`
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    marks, first = metafunc.definition.own_markers, metafunc.config.getoption("--first-seed")
    for index, mark in enumerate(marks):
        if _lists_seeds(mark):
            seeds = list(mark.args[1])
            if first is None:
                seeds += [one for one in _failed_seeds(metafunc.definition) if one not in seeds]
            else:
                seeds = list(range(first, first + max(1, len(seeds))))
            marks[index] = pytest.mark.parametrize("seed", seeds).mark


@pytest.hookimpl(wrapper=True)  # to see the tests that other plugins deselect
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    if (first := config.getoption("--first-seed")) is None:
        _reject_stale_records(config, {item.nodeid for item in items})
        keep_only(config, items, _is_listed_or_recorded)
    else:
        keep_only(config, items, lambda item: _seed_of(item) is not None and not needs_of(item))
        Random(first).shuffle(items)  # otherwise short explorations would never reach the last tests
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Omit tests after the deadline, except the first, so that no exploration passes without running a test."""
    return (time.time() > item.config.getoption("--explore-until") and item is not item.session.items[0]) or None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and item.config.getoption("--first-seed") is not None:
        line = f"{_seed_of(item)} {item.nodeid}"
        with (item.config.rootpath / FAILING_SEEDS).open("a", encoding="utf-8") as file:
            file.write(f"{line}\n")
        report.sections.append((f"failing seed, added to {FAILING_SEEDS}", line))
    return report


def _reject_stale_records(config: pytest.Config, collected: set[str]) -> None:
    whole_files = set() if any("::" in one for one in config.args) else {one.partition("::")[0] for one in collected}
    for case in load_failures(config.rootpath).keys() - collected:
        file = case.partition("::")[0]
        if file in whole_files or not (config.rootpath / file).exists():
            raise pytest.UsageError(f"{FAILING_SEEDS} names {case}, which does not exist; write its new ID there")


def _is_listed_or_recorded(item: pytest.Item) -> bool:
    """Return false for pytest's placeholder for no seeds, and for a recorded seed with other parameters."""
    mark = next(filter(_lists_seeds, item.own_markers), None)
    if mark is None or item.nodeid in load_failures(item.config.rootpath):
        return True
    seed = _seed_of(item)
    return seed is not None and (seed in mark.args[1] or seed not in _failed_seeds(item))


def _failed_seeds(item: pytest.Item) -> list[int]:
    prefix = item.nodeid.partition("[")[0] + "["
    return sorted({seed for case, seed in load_failures(item.config.rootpath).items() if case.startswith(prefix)})


def _lists_seeds(mark: pytest.Mark) -> bool:
    return mark.name == "parametrize" and mark.args[:1] == ("seed",)


def _seed_of(item: pytest.Item) -> int | None:
    if isinstance(item, pytest.Function) and any(map(_lists_seeds, item.own_markers)):
        seed = item.callspec.params["seed"]
        return seed if isinstance(seed, int) else None
    return None

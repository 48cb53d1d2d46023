"""Tests that the same jobs run after `pistage import` as in `gitlab-ci-local`, for generated files and events."""

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pistage.importers.gitlab import jobs, rules
from tests.support.importers import gitlab_oracle as oracle
from tests.support.suite.needs import require

pytestmark = [pytest.mark.gitlab_ci_local, pytest.mark.nightly("tests/unit/importers/gitlab/test_pipeline.py")]
JOBS = 60
MUTANTS = {
    "a later rule ignores an earlier one": (rules, "negated", lambda _: "true"),
    "a pattern selects a whole directory": (jobs, "changed_files", lambda rule, _: list(rule.paths)),
    "changes are ignored": (jobs, "changed_files", lambda *_: []),
}


def ask_oracle(seed: int, top: Path) -> Callable[[], list[Any]]:
    """Return a function that imports the seed's file, and lists the jobs on which Pistage and the oracle disagree."""
    program, random = require("gitlab_ci_local"), Random(seed)
    file, events = oracle.generated_file(random, JOBS), oracle.generated_events(random)
    answers = [oracle.verdicts_of_oracle(program, file, event, top / str(at)) for at, event in enumerate(events)]
    assert sum(map(len, answers)) > JOBS / 2

    def differences() -> list[Any]:
        found = []
        for event, expected in zip(events, answers, strict=True):
            planned, left = oracle.verdicts_of_planner(file, event)
            assert len(left) < JOBS / 3
            for name in (expected.keys() | planned.keys()) - left:
                if planned.get(name) != expected.get(name):
                    found.append((file.get(f".{name}", file[name]), event, planned.get(name), expected.get(name)))
        return found

    return differences


@pytest.mark.parametrize("seed", range(1, 3))
def test_the_same_jobs_run_as_in_gitlab_ci_local(seed: int, tmp_path: Path) -> None:
    assert ask_oracle(seed, tmp_path)() == []


def test_the_oracle_notices_a_wrong_conversion(tmp_path: Path) -> None:
    differences = ask_oracle(0, tmp_path)
    assert differences() == []
    for what, mutant in MUTANTS.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*mutant)
            assert differences(), what

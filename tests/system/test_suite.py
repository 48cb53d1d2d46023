"""Tests of the test suite's own configuration: which tests run by default, which only nightly, and in which order.

The `by_day` marker selects the cases of a parametrized test that run by default.
"""

import os
import subprocess
import sys
from pathlib import Path

import yaml

from tests.support.paths import ROOT
from tests.support.run_order import places_of

CASES = """
import pytest

@pytest.mark.by_day("host")
@pytest.mark.parametrize("runtime", ["host", "docker"])
@pytest.mark.parametrize("size", [1, 2])
def test_some(runtime, size): ...

@pytest.mark.by_day("mistyped")
@pytest.mark.parametrize("runtime", ["host", "docker"])
def test_all(runtime): ...
"""


def collected(directory: Path, *words: str, nightly: str = "") -> set[str]:
    (directory / "test_cases.py").write_text(CASES)
    options = ("-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "--collect-only", "-q")
    command = [sys.executable, "-m", "pytest", *options, *words, directory]
    said = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PISTAGE_TEST_NIGHTLY": nightly}, text=True)
    return {line.partition("::test_")[2] for line in said.splitlines() if "::" in line}


def test_cases_not_selected_by_the_by_day_marker_run_only_nightly(tmp_path: Path) -> None:
    by_day, by_night = (
        {"some[1-host]", "some[2-host]", "all[host]", "all[docker]"},
        {"some[1-docker]", "some[2-docker]"},
    )
    assert collected(tmp_path) == by_day
    assert collected(tmp_path, nightly="1") == by_day | by_night
    assert collected(tmp_path, "-mnightly", nightly="1") == by_night


def test_ci_workflow_runs_nightly_tests_with_full_git_history() -> None:
    workflow = yaml.load((ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"), yaml.BaseLoader)
    steps = workflow["jobs"]["test"]["steps"]
    assert workflow["on"]["schedule"]
    assert "github.event_name == 'schedule' && '--nightly'" in steps[-1]["run"]
    assert [step["with"]["fetch-depth"] for step in steps if "checkout" in step.get("uses", "")] == ["0"]


def test_order_interleaves_folders_with_largest_files_first() -> None:
    order = [
        "tests/system/e2e/test_large.py",
        "tests/integration/cli/test_large.py",
        "tests/system/console/test_alone.py",
        "tests/system/e2e/test_a_small_one.py",
        "tests/integration/cli/commands/test_a_small_one.py",
        "tests/unit/test_large.py",
    ]
    places = places_of({file: 9_000 if "large" in file else 100 for file in sorted(order)})
    assert sorted(places, key=places.__getitem__) == order

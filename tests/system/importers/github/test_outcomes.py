"""Runs the scripts with which an imported GitHub Actions step records its outcome, and a later step reads it."""

import subprocess
from pathlib import Path

import pytest

from tests.support.importers.imports import what_runs, workflow


@pytest.mark.parametrize(
    ("script", "outcome"), [("true", "success"), ("trap : EXIT; exit 0", "success"), ("false; true", "failure")]
)
def test_later_step_reads_the_outcome_of_a_script(script: str, outcome: str, tmp_path: Path) -> None:
    steps = f"{{id: a, run: '{script}', continue-on-error: true}}, {{run: 'echo ${{{{ steps.a.outcome }}}}'}}"
    scripts = [str(step.script) for step in what_runs(workflow(steps))["a"]]
    subprocess.run(["/bin/sh", "-ec", scripts[0]], env={"PISTAGE_ENV": str(tmp_path)}, check=False)
    for env, expected in (
        ({one.name: one.read_text().strip() for one in tmp_path.iterdir()}, outcome),
        ({}, "skipped"),
    ):
        assert subprocess.check_output(["/bin/sh", "-c", scripts[1]], env=env, text=True) == f"{expected}\n"

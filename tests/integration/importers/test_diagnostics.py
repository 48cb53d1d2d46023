"""Tests that the master and the command line report the remarks of an import for another tool's file."""

from pathlib import Path

import pytest

from pistage.cli.root import execute
from pistage.core.definition import lint_pipeline
from pistage.importers.diagnostics import check_import
from tests.support.importers.imports import workflow
from tests.support.master.fakes import a_master

WORKFLOW, REMARK = workflow("{uses: a/b@v1}"), "actions are not run"


@pytest.mark.parametrize("text", [WORKFLOW, "stages: [test]\na: {stage: test, script: [x], trigger: b}\n"])
def test_core_alone_reports_only_the_first_diagnostic(text: str) -> None:
    first, *remarks = lint_pipeline(text, actions=None, check_import=check_import).findings
    assert remarks and lint_pipeline(text, actions=None).findings == (first,)


@pytest.mark.parametrize("command", ["lint", "plan"])
def test_command_lists_the_remarks(tmp_path: Path, capfd: pytest.CaptureFixture[str], command: str) -> None:
    (file := tmp_path / "ci.yml").write_text(WORKFLOW)
    assert execute([command, str(file)]) != 0
    assert REMARK in "".join(capfd.readouterr())


async def test_master_lists_the_remarks(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for route, more in (("lint", {}), ("runs", {}), ("runs/batch", {"runs": [{}]})):
            _, answer = await api.call("POST", f"/api/v1/{route}", json={"definition": WORKFLOW} | more)
            assert REMARK in str(answer), route

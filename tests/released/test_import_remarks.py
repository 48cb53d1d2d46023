"""Tests that the planner's released entry points list the remarks of an import for another tool's file."""

from functools import partial
from importlib import import_module

import pytest

from pistage.errors import PistageError

WORKFLOW = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{uses: a/b@v1}]}}\n"
REMARK = "actions are not run"


@pytest.mark.parametrize("path", ["definition", "definition.planning", "definition.planner.planning"])
def test_released_functions_list_the_remarks(path: str) -> None:
    module = import_module(f"pistage.core.{path}")
    assert REMARK in str(module.lint(WORKFLOW, actions=None).findings)
    for call in (partial(module.make_plan, actions=lambda name: None), module.document_name):
        with pytest.raises(PistageError) as caught:
            call(WORKFLOW)
        assert REMARK in str(caught.value.details)

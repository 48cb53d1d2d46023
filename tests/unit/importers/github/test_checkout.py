"""Tests of the conversion of `actions/checkout`."""

import pytest

from tests.support.importers.imports import said, what_runs, workflow

FILES = {"setup/action.yml": "runs: {using: composite, steps: [{run: make, shell: bash}]}"}


def with_action_below_path(inputs: str) -> str:
    return workflow(f"{{uses: actions/checkout@v4, with: {{path: app, {inputs}}}}}, {{uses: ./app/setup}}")


def test_an_action_below_the_path_of_a_checkout_is_inlined() -> None:
    text = with_action_below_path("")
    assert said(text, files=FILES) == ""
    assert "make" in (what_runs(text, FILES)["a"][-1].script or "")


@pytest.mark.parametrize("inputs", ["repository: other/tools", "ref: v1"])
def test_an_action_of_another_commit_is_not_taken_from_this_one(inputs: str) -> None:
    assert "cannot be read" in said(with_action_below_path(inputs), files=FILES)

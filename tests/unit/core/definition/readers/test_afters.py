"""Tests of parsing a pipeline file's `after` key, which starts the pipeline when a run of another pipeline finishes."""

import pytest

from pistage.core.definition import lint_pipeline
from pistage.core.trigger_settings import After, Ending

HEAD = "name: Deploy\nimage: busybox\nrun: echo\n"
BUILD = After(pipeline="Build")


@pytest.mark.parametrize(
    ("text", "afters"),
    [
        ("", ()),
        ("after:\n", ()),
        ("after: Build\n", (BUILD,)),
        ("after: {pipeline: Build}\n", (BUILD,)),
        ("after: {pipeline: Build, state: failed}\n", (After(pipeline="Build", state=Ending.FAILED),)),
        ("after: [Build, {pipeline: Test, state: ended}]\n", (BUILD, After(pipeline="Test", state=Ending.ENDED))),
        ("after: [Build, Build]\n", (BUILD,)),
    ],
)
def test_after_accepts_names_mappings_and_lists(text: str, afters: tuple[After, ...]) -> None:
    found = lint_pipeline(HEAD + text, actions=None)
    assert (found.findings, found.afters) == ((), afters)


def test_after_is_valid_in_pipeline_json() -> None:
    text = '{"name": "P", "after": "Build", "pipelineTasks": [{"name": "a", "steps": [{"name": "s", "image": "i"}]}]}'
    assert lint_pipeline(text, actions=None).afters == (BUILD,)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("after: 1\n", "after must be a name"),
        ("after: {state: failed}\n", "'after.pipeline' is missing"),
        ("after: {pipeline: Build, state: done}\n", "after.state must be succeeded, failed or ended"),
        ("after: [[Build]]\n", "after must be a name"),
        ("after: ' Build'\n", "after starts or ends with a space"),
        ("after: [Build, Deploy]\n", "'Deploy' runs after itself"),
        (f"after: [{', '.join(f'B{n}' for n in range(21))}]\n", "'after' has 21 items; a pipeline file has at most 20"),
    ],
)
def test_invalid_values_of_after_are_refused(text: str, message: str) -> None:
    (finding,) = lint_pipeline(HEAD + text, actions=None).errors
    assert message in finding.message


def test_after_is_valid_only_at_the_top_level() -> None:
    text = "name: D\nimage: busybox\nuses:\n  main:\n    - run: echo\n      after: Build\n"
    (finding,) = lint_pipeline(text, actions=None).findings
    assert "'after'" in finding.message
    assert "the whole pipeline" in f"{finding.message} {finding.hint}"

"""Meanings of a workflow that its conversion must keep: required inputs, absent secrets and filters on itself."""

import pytest
import yaml

from pistage.core.definition.source.metadata import form_schema
from pistage.core.plans.git import GitEvent
from pistage.errors import PistageError
from tests.support.importers.imports import converted, said, what_runs, workflow


def test_a_required_input_is_required_only_in_manual_runs() -> None:
    top = "on: {push: {}, workflow_dispatch: {inputs: {site: {required: true}, note: {}}}}"
    text = workflow("{run: x, env: {SITE: '${{ inputs.site }}'}}", top=top)
    assert what_runs(text)["a"][-1].env["SITE"] == ""
    assert what_runs(text, event=GitEvent.MANUAL, parameters={"site": "shop"})["a"][-1].env["SITE"] == "shop"
    with pytest.raises(PistageError, match="'site' is required"):
        what_runs(text, event=GitEvent.MANUAL)
    form = form_schema(converted(text).text)
    assert form["required"] == ["site"] and "default" not in form["properties"]["site"]


@pytest.mark.parametrize(("job", "count"), [("", 2), ("environment: production,", 0)])
def test_only_a_deployment_needs_its_secrets(job: str, count: int) -> None:
    text = workflow("{run: x, env: {A: '${{ secrets.A }}'}}", job, "on: push\nenv: {B: '${{ secrets.B }}'}")
    assert converted(text).text.count("optional: true") == count


@pytest.mark.parametrize(
    ("pattern", "added"),
    [
        (".github/workflows/ci.yml", [".pistage/ci.yaml"]),
        ("!.github/workflows/docs.yaml", ["!.pistage/docs.yaml"]),
        (".github/workflows/*.yml", [".pistage/*.yaml", ".pistage/lib/*.yaml"]),
        (".github/**", [".pistage/**"]),
        (
            ".github/workflows/called.yml",
            [".pistage/called.yaml", ".pistage/lib/called.yaml", ".pistage/lib/called-[0-9]*.yaml"],
        ),
        (".github/dependabot.yml", []),
    ],
)
def test_a_filter_follows_the_workflows_that_it_names(pattern: str, added: list[str]) -> None:
    text = workflow(top=f"on: {{pull_request: {{paths: ['src/**', '{pattern}']}}}}")
    written = converted(text, {".github/workflows/called.yml": "on: workflow_call"}).text
    assert yaml.load(written, yaml.BaseLoader)["on"]["changed"] == ["src/**", pattern, *added]


@pytest.mark.parametrize(
    ("action", "reader"),
    [("cache/restore", "run: x"), ("cache", "run: x, shell: sh"), ("cache", "uses: snok/install-poetry@v1")],
)
def test_a_cache_is_dropped_if_its_hit_cannot_be_converted(action: str, reader: str) -> None:
    steps = f"""{{uses: actions/{action}@v4, id: c, with: {{path: sdk, key: k}}}},
      {{if: "steps.c.outputs.cache-hit != 'true'", {reader}}}"""
    assert "as on a cache miss" in said(workflow(steps), "dropped")


@pytest.mark.parametrize(
    ("inputs", "test"), [("path: ~/.cargo/bin", "!= 'true'"), ("path: a, restore-keys: k", "== 'false'")]
)
def test_a_cache_is_dropped_if_a_hit_would_mislead_its_reader(inputs: str, test: str) -> None:
    steps = f"""{{uses: actions/cache@v4, id: c, with: {{{inputs}, key: k}}}},
      {{if: "steps.c.outputs.cache-hit {test}", run: x}}"""
    assert "as on a cache miss" in said(workflow(steps), "dropped")

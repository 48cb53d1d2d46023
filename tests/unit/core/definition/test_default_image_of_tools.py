"""Tests that a step with `tools` does not get the built-in default image, in which tools cannot run."""

import pytest

from pistage.core.definition import build_plan

TOOLS = "tools: {jq: '*'}"


@pytest.mark.parametrize(
    ("body", "default", "images"),
    [
        (f"{TOOLS}\nrun: jq", "alpine:3", ["debian:13"]),
        (f"{TOOLS}\nscript: jq\nlanguage: sh", "", ["debian:13"]),
        (f"tasks: {{a: [{{run: ls}}, {{run: jq, {TOOLS}}}]}}", "alpine:3", ["debian:13"]),
        (f"tasks: {{a: {{run: ls}}, b: {{run: jq, {TOOLS}}}}}", "alpine:3", ["alpine:3", "debian:13"]),
        (f"tasks: {{a: [{{run: apk}}, {{run: jq, when: false, {TOOLS}}}]}}", "alpine:3", ["alpine:3"]),
        (f"{TOOLS}\nimage: alpine:3\nrun: jq", "alpine:3", ["alpine:3"]),
        (f"{TOOLS}\nrun: jq", "ubuntu:24.04", ["ubuntu:24.04"]),
        (f"{TOOLS}\nrun: jq", "", [""]),
        (f"{TOOLS}\nscript: print()\nlanguage: python", "alpine:3", ["python:3.12-slim"]),
    ],
)
def test_only_the_built_in_default_becomes_debian(body, default, images):
    plan = build_plan(f"name: a\n{body}", actions=lambda _: None, parameters={}, default_image=default).plan
    assert [context.image for task in plan.tasks for context in task.contexts] == images

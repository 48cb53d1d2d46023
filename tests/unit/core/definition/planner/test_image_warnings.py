"""Tests of warnings about steps that would run in a different container than their author expects."""

import pytest

from pistage.core.definition import lint_pipeline
from tests.support.core.definition.documents import library

ACTIONS = library({"Clone Repository": "{name: Clone Repository, image: git, run: x}", "Bare": "{name: Bare, run: x}"})
CLONE = "{dep: Clone Repository}"


@pytest.mark.parametrize(
    ("top", "group", "expected"),
    [
        ("", f"image: python, steps: [{CLONE}, {{run: x}}, {{run: y}}]", [("unused-image", "uses.t.steps[1]")]),
        ("image: python,", f"steps: [{CLONE}, {{run: x}}]", [("unused-image", "uses.t.steps[1]")]),
        ("", f"image: python, steps: [{CLONE}]", [("unused-image", "uses.t.image")]),
        ("", f"steps: [{CLONE}, {{image: python, run: x}}]", [("own-workspace", "uses.t.steps[1]")]),
        ("workspace: shared,", f"steps: [{CLONE}, {{image: python, run: x}}, {{run: y}}]", []),
        ("volumes: ['v:/workspace'],", f"steps: [{CLONE}, {{image: python, run: x}}]", []),
        ("image: python,", f"steps: [{CLONE}]", []),
        ("image: python,", "steps: [{dep: Bare}, {run: x}]", []),
        ("image: python,", "steps: [{dep: Clone Repository, image: golang}, {run: x}]", []),
        ("", f"steps: [{CLONE}, {{run: x}}]", []),
    ],
)
def test_unused_image_or_unshared_workspace_gets_a_warning(
    top: str, group: str, expected: list[tuple[str, str]]
) -> None:
    found = lint_pipeline(f"{{name: a, {top} uses: {{t: {{{group}}}}}}}", actions=ACTIONS).findings
    assert [(one.code, one.path) for one in found] == expected
    assert all(one.severity == "warning" for one in found)

"""A hyphen in a dotted name is a subtraction, so lint shows the form with brackets."""

import pytest

from pistage.core.definition import lint_pipeline

PIPELINE = """
name: P
image: i
tasks:
  flip-coin: {outputs: [side], run: x}
  count: {outputs: [all-rows], run: x}
  b: {needs: [flip-coin, count], matrix: {node-version: [a, b]}, env: {X: "{{ READ }}"}, run: x}
"""


@pytest.mark.parametrize(
    ("written", "meant", "rest"),
    [
        (".needs.flip-coin", ".needs['flip-coin']", ".outputs.side"),
        (".needs.count.outputs.all-rows", ".needs.count.outputs['all-rows']", ""),
        (".matrix.node-version", ".matrix['node-version']", ""),
    ],
)
def test_the_hint_for_a_hyphen_can_be_followed(written, meant, rest):
    findings = lint_pipeline(PIPELINE.replace("READ", written + rest), actions={}.get).findings
    assert f"'-' subtracts in a template: write {meant}" in [one.hint for one in findings]
    assert not lint_pipeline(PIPELINE.replace("READ", meant + rest), actions={}.get).findings

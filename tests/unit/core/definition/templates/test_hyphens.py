"""A hyphen in a dotted name is a subtraction, so lint shows the form with brackets."""

import pytest

from pistage.core.definition import lint_pipeline


@pytest.mark.parametrize("task", ["flip-coin", "part-1"])
@pytest.mark.parametrize("use", ['env: {X: "{{ READ }}"}', 'when: "READ == 1"'])
def test_the_hint_for_a_hyphen_can_be_followed(task, use):
    def hints(need):
        reader = use.replace("READ", f"{need}.outputs.side")
        text = f"name: P\nimage: i\ntasks:\n  {task}: {{outputs: [side], run: x}}\n"
        text += f"  b: {{needs: {task}, {reader}, run: x}}"
        return [one.hint for one in lint_pipeline(text, actions={}.get).findings]

    assert hints(f".needs.{task}") == [f"'-' subtracts: write .needs['{task}']"]
    assert not hints(f".needs['{task}']")

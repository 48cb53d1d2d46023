"""Tests of the kernel's size limits on a step's environment variables and arguments.

Parameters are passed as variables, and are omitted if they are too long. A step that is still too large to start is
rejected.
"""

import pytest

from pistage.core import limits
from pistage.core.plans.env_vars import environment_of, omitted_parameters
from pistage.core.plans.plan import Parameter, Step
from tests.support.core.definition.documents import planned, refused


def step(script: str = "", **values: str) -> Step:
    parameters = tuple(Parameter(name=name, value=value, origin="") for name, value in values.items())
    return Step(id="1", name="1", context="c1", script=script, env={"A": "b"}, parameters=parameters)


def test_a_parameter_too_long_for_a_variable_is_omitted() -> None:
    room = limits.WORD_BYTES_MAX - len("PISTAGE_PARAM_X=")
    assert environment_of(step(x="é" * (room // 2), y="1")).keys() == {"A", "PISTAGE_PARAM_X", "PISTAGE_PARAM_Y"}
    assert environment_of(step(x="é" * (room // 2 + 1), y="1")) == {"A": "b", "PISTAGE_PARAM_Y": "1"}


def test_longest_parameters_are_omitted_if_the_total_is_too_large() -> None:
    many = {f"p{number:02}": "x" * (100_000 + number) for number in range(20)}
    assert [one.name for one in omitted_parameters(step(**many))] == ["p19"]
    assert [one.name for one in omitted_parameters(step(script="#" * 300_000, **many))] == ["p19", "p18", "p17", "p16"]


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ("run: 'cat $PISTAGE_PARAM_NOTE'", "the parameter 'note' has 140000 bytes: too long for PISTAGE_PARAM_NOTE"),
        ("run: x\nenv: {BIG: '{{ .note }}'}", "the variable BIG has 140000 bytes"),
        ("command: [echo, '{{ .note }}']", "an argument of the command has 140000 bytes"),
    ],
)
def test_step_with_an_oversized_variable_or_argument_is_rejected(body: str, told: str) -> None:
    text = f"name: a\nimage: i\nwith: {{note: ''}}\n{body}\n"
    findings = refused(text, parameters={"note": "x" * 140_000})
    assert [finding["message"][: len(told)] for finding in findings] == [told]


def test_the_error_for_a_long_variable_gives_the_largest_accepted_size() -> None:
    text = "name: a\nimage: i\nwith: {note: ''}\nrun: x\nenv: {BIG: '{{ .note }}'}\n"
    (finding,) = refused(text, parameters={"note": "x" * 131_068})
    assert "has 131068 bytes; a variable with this name can have at most 131067" in finding["message"]
    assert planned(text, parameters={"note": "x" * 131_067}).findings == ()


def test_long_parameter_is_accepted_if_its_variable_is_unused() -> None:
    for script in ("echo", "printf %s {{ .note | q }}", "echo $PISTAGE_PARAM_NOTES"):
        text = f"name: a\nimage: i\nwith: {{note: ''}}\nrun: '{script}'\n"
        assert planned(text, parameters={"note": "x" * 140_000}).findings == ()

"""Tests of the key `provider_token`."""

import pytest

from pistage.core.plans.plan import PROVIDER_TOKEN
from tests.support.core.definition.documents import only_step, planned_as_stored, refused

DOCUMENT = "name: a\nimage: i\ntasks:\n  t:\n    run: x\n    provider_token: {}\n"


@pytest.mark.parametrize(
    ("value", "variables", "permissions"),
    [
        ("false", [], ""),
        ("true", ["PROVIDER_TOKEN"], "contents=read"),
        ("{variable: [A, B]}", ["A", "B"], "contents=read"),
        ("{permissions: {issues: write, contents: read}}", ["PROVIDER_TOKEN"], "contents=read,issues=write"),
    ],
)
def test_a_step_requests_exactly_the_stated_permissions(value: str, variables: list[str], permissions: str) -> None:
    secrets = only_step(DOCUMENT.format(value)).secrets
    assert {one.variable: one.name for one in secrets} == dict.fromkeys(variables, PROVIDER_TOKEN + permissions)


@pytest.mark.parametrize(
    "value", ["bad", "{variable: bad=name}", "{permissions: {bad: read}}", "{permissions: {issues: bad}}"]
)
def test_a_mistake_is_reported_at_its_position(value: str) -> None:
    (finding,) = refused(text := DOCUMENT.format(value))
    assert finding["column"] == text.splitlines()[-1].index("bad") + 1


def test_an_unknown_key_is_refused() -> None:
    assert any("'bad'" in one.message for one in planned_as_stored(DOCUMENT.format("{bad: 1}")).findings)

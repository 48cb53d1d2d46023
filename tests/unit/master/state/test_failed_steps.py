"""Tests of finding the step that failed an attempt. The rows have no reasons, so wording cannot decide."""

import pytest

from pistage.core.failed_steps import failed_step_of, first_failed_step_of
from tests.support.core.definition.documents import only_task

TEXT = "name: A\nimage: a\ntasks: {t: [{run: a, may_fail: true}, {run: b}, {run: c, when: always}]}"


@pytest.mark.parametrize(
    ("attempt", "steps", "expected"),
    [
        ("failure", "failure failure failure", "2"),
        ("timeout", "- timeout failure", "2"),
        ("timeout", "- failure timeout", "3"),
        ("timeout", "timeout timeout -", "2"),
        ("timeout", "timeout - -", "1"),
        ("failure", "failure - -", None),
    ],
)
def test_the_first_decisive_step_with_the_attempts_failure_is_found(attempt: str, steps: str, expected: str) -> None:
    step = failed_step_of(only_task(TEXT), {"failure": attempt, "exit_code": None}, rows_of(steps))
    assert (step and step.id) == expected


@pytest.mark.parametrize(
    ("steps", "expected"),
    [("- failure timeout", "2"), ("- timeout failure", "2"), ("failure - timeout", "3"), ("- - failure", None)],
)
def test_a_step_that_failed_before_the_timeout_is_shown(steps: str, expected: str) -> None:
    step = first_failed_step_of(only_task(TEXT), {"failure": "timeout", "exit_code": None}, rows_of(steps))
    assert (step and step.id) == expected


def rows_of(steps: str) -> dict[str, dict[str, object]]:
    return {
        str(at): {
            "state": "succeeded" if one == "-" else "failed",
            "failure": one,
            "exit_code": None,
            "finished_at": at,
        }
        for at, one in enumerate(steps.split(), 1)
    }

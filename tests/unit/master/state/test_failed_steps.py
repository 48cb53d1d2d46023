"""Tests of finding the step that failed an attempt. The rows have no reasons, so wording cannot decide."""

import pytest

from pistage.core.failed_steps import failed_step_of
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
    rows = {
        str(at): {
            "state": "succeeded" if one == "-" else "failed",
            "failure": one,
            "exit_code": None,
            "finished_at": at,
        }
        for at, one in enumerate(steps.split(), 1)
    }
    step = failed_step_of(only_task(TEXT), {"failure": attempt, "exit_code": None}, rows)
    assert (step and step.id) == expected

"""Tests of how the terminal shows the problems of a run."""

from typing import Any

from pistage.cli.screen import terminal
from pistage.cli.screen.problems import problem_lines


def a_problem(**fields: object) -> Any:
    empty = {"step": None, "title": "", "file": None, "line": None, "test": None, "url": None}
    return empty | {"task": "lint", "severity": "error", "message": "bad"} | fields


def test_problems_start_with_their_place_and_the_rest_is_counted() -> None:
    items = [a_problem(file="a.py", line=3, test="adds"), a_problem(severity="warning", title="W1")]
    items += [a_problem()] * 9
    assert list(map(terminal.clean, problem_lines({"items": items, "omitted": 4}))) == [
        "a.py:3: failed test: adds: bad (lint)",
        "warning: W1: bad (lint)",
        *["error: bad (lint)"] * 8,
        "and 5 more problems",
    ]


def test_hostile_text_stays_one_printable_line() -> None:
    hostile = "a\x1b]0;title\x07\x1b[2J\r\n\u202eb"
    problem = a_problem(severity="notice", file=hostile, title=hostile, message=hostile, task=hostile)
    assert list(problem_lines({"items": [problem], "omitted": 0})) == ["a b: notice: a b: a b (a b)"]

"""Converts the failed tests and annotations of test reports to `Problem`s, and finds the duplicates among them."""

from __future__ import annotations

import re
from collections import Counter
from sqlite3 import Row
from typing import Any, Final, NamedTuple

from pistage.api_types.problems import Problem
from pistage.core.reports.junit_cases import MESSAGE_CHARS_MAX
from pistage.core.repositories.file_links import file_url
from pistage.core.repositories.settings import ForgeKind
from pistage.core.values.text import truncate_end

_VAGUE: Final = frozenset({"", "Failed"})  # the messages of Jest's and Go's reports

_FRAMES: Final = re.compile(r"\n[ \t]+at ")  # starts a line of a stack trace, such as "    at main (app.js:3)"


class IdentifiedProblem(NamedTuple):
    """A problem with a `test_id`, which is equal for the same test in different tasks. It matters only for a test."""

    problem: Problem
    test_id: str = ""


def problem_in(task: str, item: dict[str, Any], commit: Row | None) -> Problem:
    """Convert one failed test or annotation of a report's summary. With the run's `commit`, link to the file."""
    file = item.get("file") or None
    line = item.get("line")
    url = None
    if file and commit is not None:
        url = file_url(ForgeKind(commit["kind"]), commit["url"] or "", commit["git_commit"], file, line)
    return {
        "task": task,
        "step": item.get("step"),
        "severity": item["severity"] if item.get("severity") in {"warning", "notice"} else "error",
        "message": _message_of(item),
        "title": item.get("title", ""),
        "file": file,
        "line": line,
        "test": item.get("name"),
        "url": url,
    }


def without_repeating_annotations(problems: list[IdentifiedProblem]) -> list[IdentifiedProblem]:
    """Drop each error annotation that has the same task, file and line as a failed test. Vitest reports both."""
    tests = (problem for problem, _ in problems if problem["test"] and problem["line"])
    test_places = {(test["task"], test["file"], test["line"]) for test in tests}

    def repeats_a_test(problem: Problem) -> bool:
        is_error_annotation = not problem["test"] and problem["severity"] == "error"
        return is_error_annotation and (problem["task"], problem["file"], problem["line"]) in test_places

    return [one for one in problems if not repeats_a_test(one.problem)]


def mark_shared_tests(problems: list[IdentifiedProblem]) -> None:
    """Mark each failed test that is already listed for another task: set `same_as` to the index of that problem.

    For example, if `test_login` fails in the tasks `linux` and `macos`, the second problem points to the first. One
    task can have several tests with the same name and file. Its second such test then points to the other task's
    second, and so on.
    """
    occurrences = Counter[tuple[str, str]]()  # by task and test
    first_indexes: dict[tuple[str, int], int] = {}  # by test and occurrence
    for index, (problem, test_id) in enumerate(problems):
        occurrences[problem["task"], test_id] += 1
        if problem["test"]:
            occurrence = occurrences[problem["task"], test_id]
            first_index = first_indexes.setdefault((test_id, occurrence), index)
            if first_index != index:
                problem["same_as"] = first_index


def _message_of(item: dict[str, Any]) -> str:
    """Return the message, or for a failed test without a useful one, its output up to the stack trace."""
    message: str = item.get("message", "")
    if message in _VAGUE and item.get("text"):
        return truncate_end(_FRAMES.split(item["text"], maxsplit=1)[0], MESSAGE_CHARS_MAX)
    return message

"""Formats artifacts, test reports, caches and plugin settings for the output of `plan` and `show`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pistage.core import limits
from pistage.core.values.lines import short_line

_FAILURES_NAMED_MAX = 10
_FAILURE_CHARS_MAX = 200


def lines_of_task(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines about the artifacts that a task downloads and uploads, and the reports that it reads."""
    for one in task.get("files") or []:
        where = "at its original paths" if one.get("keeps_paths") else f"in {one['directory'] or '.'}/"
        yield f"starts with {one['task']}.{one['artifact']} {where}"
    for one in task.get("artifacts") or []:
        terms = ", ".join(_setting_phrases(one))
        suffix = f" ({terms})" if terms else ""
        yield f"keeps {one['name']}: {', '.join(one['paths'])}{suffix}"
    reports = task.get("reports") or {}
    for key in ("junit", "coverage"):
        if reports.get(key):
            yield f"reads {key} of {', '.join(reports[key])}{' (strict)' if reports.get('is_strict') else ''}"


def lines_of_step(step: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines about a step's cache and plugin settings."""
    if (cache := step.get("cache")) is not None:
        files = f" with the content of {', '.join(cache['files'])}" if cache["files"] else ""
        fallback = ", without fallback" if cache.get("is_exact_only") or cache.get("is_exact_by_default") else ""
        yield f"cache {', '.join(cache['paths'])} (key {cache['key']}{files}{fallback})"
    if step.get("is_plugin"):
        yield from (f"{name} = {value}" for name, value in step["env"].items() if name.startswith("PLUGIN_"))


def lines_of_report(summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines about an attempt's first failed tests and its coverage."""
    failures = (summary.get("failures") or [])[:_FAILURES_NAMED_MAX]
    for one in failures:
        texts = (short_line(one[key], _FAILURE_CHARS_MAX) for key in ("name", "message"))
        place = ":".join(str(one[key]) for key in ("file", "line") if one.get(key))
        where = f" ({place})" if place else ""
        description = ": ".join(filter(None, texts))
        yield f"failed test {description}{where}"  # such as "failed test test_sum: 3 != 4 (sum.py:12)"
    more = summary.get("tests", {}).get("failed", 0) - len(failures)
    if more > 0:
        yield f"and {more:,} more failed test{'' if more == 1 else 's'}"
    if coverage := summary.get("coverage"):
        part = " in what was read" if coverage.get("is_incomplete") else ""
        yield f"coverage {coverage['percent']:g}% ({coverage['covered']:,} of {coverage['lines']:,} lines){part}"


def lines_of_split(summaries: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield the combined test results of the jobs among which `split` divided a task's tests.

    If the task also has a matrix, each combination of the matrix has its own title and gets its own report.
    """
    by_title: dict[str, list[Mapping[str, Any]]] = {}
    for summary in summaries:
        if "split" in summary and "tests" in summary:
            by_title.setdefault(summary["split"]["title"], []).append(summary)
    for title, parts in by_title.items():
        yield from _combined_report(title, parts)


def _combined_report(title: str, parts: list[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line such as "test: 90 passed, 2 failed in 4 jobs", and then the failed and the flaky tests.

    `parts` has the summary of each job that has reported tests.
    """
    totals = {outcome: sum(one["tests"][outcome] for one in parts) for outcome in ("passed", "failed", "skipped")}
    flaky = [name for one in parts for name in one["flaky"]]
    job_count = parts[0]["split"]["jobs"]
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in totals.items() if count or outcome == "passed")
    is_complete = len(parts) >= job_count and not any(one["tests"].get("is_incomplete") for one in parts)
    in_jobs = "in 1 job" if job_count == 1 else f"in {job_count} jobs"
    yield f"{title}: {counts} {in_jobs}{'' if is_complete else ' (incomplete)'}"
    failures = [test for one in parts for test in one["failures"]]
    yield from lines_of_report({"tests": totals, "failures": failures})
    yield from (f"flaky test {short_line(name, _FAILURE_CHARS_MAX)}" for name in flaky[:_FAILURES_NAMED_MAX])


def _setting_phrases(artifact: Mapping[str, Any]) -> Iterator[str]:
    """Yield a phrase for each setting of an artifact that differs from its default."""
    if artifact["exclude"]:
        yield f"without {', '.join(artifact['exclude'])}"
    if artifact["when"] != "success":
        yield f"when {artifact['when']}"
    if artifact["every_s"]:
        yield f"every {_duration_text(artifact['every_s'])}"
    if artifact["is_resumed"]:
        yield "restored for the next attempt"
    if artifact["keep_s"]:
        yield "forever" if artifact["keep_s"] >= limits.KEEP_FOREVER_S else f"for {_duration_text(artifact['keep_s'])}"
    if artifact["may_be_missing"]:
        yield "may be missing"
    if artifact.get("keeps_times"):
        yield "with its original times"


def _duration_text(seconds: float) -> str:
    """Format a duration in the largest unit that divides it evenly, such as 14d or 90s."""
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds % size == 0:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:g}s"

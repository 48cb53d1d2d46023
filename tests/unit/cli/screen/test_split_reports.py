"""Tests of how `pistage show` joins the reports of the jobs of `split`."""

from pistage.cli.screen.artifacts_and_caches import lines_of_split


def part(title: str, *, failed: tuple[str, ...] = (), flaky: tuple[str, ...] = ()) -> dict[str, object]:
    tests = {"passed": 2, "failed": len(failed), "skipped": 0}
    failures = [{"name": name, "message": ""} for name in failed]
    return {"split": {"title": title, "jobs": 2}, "tests": tests, "failures": failures, "flaky": flaky}


def test_each_combination_is_one_report_and_a_missing_job_makes_it_incomplete() -> None:
    summaries = [part("test:a", failed=("x",)), part("test:a", flaky=("y",)), part("test:b"), {}]
    assert list(lines_of_split(summaries)) == [
        "test:a: 4 passed, 1 failed in 2 jobs",
        "failed test x",
        "flaky test y",
        "test:b: 2 passed in 2 jobs (incomplete)",
    ]

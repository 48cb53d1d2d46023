"""Tests of counting a test once if one JUnit report repeats it from another."""

from itertools import permutations

import pytest

from pistage.core.reports import JUnitResults


@pytest.mark.parametrize(
    ("reports", "passed", "failed", "flaky"),
    [
        ({"all": "a! b! c", "again": "a! b"}, 2, ["a"], ["b"]),
        ({"all": "a! b! c", "again": "a! b", "last": "a"}, 3, [], ["a", "b"]),
        ({"Cart$A": "a! b!", "Cart$B": "a c d", "Cart": "b!"}, 3, ["b"], ["a"]),
        ({"api/all": "a! b", "job/all": "a"}, 2, ["a"], []),
        ({"smoke": "a", "all": "a! b"}, 2, ["a"], []),
        ({"py311": "a! b!", "py312": "a b"}, 2, ["a", "b"], []),
        ({"api": "a! b c", "job": "a d"}, 4, ["a"], []),
        ({"all": "a! a b", "again": "a! a"}, 3, ["a", "a"], []),
    ],
)
def test_reruns_count_once_in_any_order(
    reports: dict[str, str], passed: int, failed: list[str], flaky: list[str]
) -> None:
    for paths in permutations(reports):
        results = JUnitResults()
        for path in paths:
            cases = (
                f"<testcase name='{one[0]}'>{one[1:] and '<failure/>'}</testcase>" for one in reports[path].split()
            )
            reader = results.reader(path, written_ns=list(reports).index(path))
            reader.feed(f"<testsuite name='{path}'>{''.join(cases)}</testsuite>".encode())
            reader.close()
        results.merge_reruns()
        assert (results.passed, results.failed, results.flaky) == (passed, len(failed), flaky)
        assert [one.name for one in results.failures] == failed

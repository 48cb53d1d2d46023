"""The log lines that `pistage why` selects for a failed step."""

import pytest

from pistage.core.log_excerpts import LOG_LINES, relevant_lines


def test_markers_blank_lines_and_redrawn_progress_are_dropped() -> None:
    log = ["::group::Install", " 10%\r 50%\r100%\r", "", "::endgroup::", "::error file=a::bad", "\x1b[31mend\x1b[0m"]
    assert relevant_lines(log) == ["100%", "end"]


def test_errors_before_the_last_lines_are_kept() -> None:
    log = ["compiling errors.c", "error.c", "a.c:1: error: no", "ValueError: x", *map(str, range(20))]
    assert relevant_lines(log) == ["…", "a.c:1: error: no", "ValueError: x", "…", *map(str, range(5, 20))]


def test_the_selection_is_bounded() -> None:
    assert sum(map(len, relevant_lines(["error " * 1000] * 300))) <= 20 * 300 + 5
    assert len(relevant_lines(["FAIL", "a", "b", "c", "d", "error"] * 300)) <= 60


@pytest.mark.parametrize(
    ("failed", "passed"),
    [
        ("--- FAIL: TestRounding (0.00s)", "=== RUN   TestError\n--- PASS: TestError (0.00s)"),
        ("    --- FAIL: TestRounding/half (0.00s)", "ok  \texample.org/error\t0.004s"),
        ("not ok 3 - rounding", "# Subtest: an error\nok 4 - an error"),
        ("  ✖ rounding (1.2ms)", "  ✔ throws an error (0.3ms)"),
        ("  ● prices › rounding", "PASS src/an-error"),
        ("  1) rounding", "  ✓ reports FAILED"),
        ("test rounding ... FAILED", "test an_error ... ok"),
        ("test_rounding (Prices.test_rounding) ... FAIL", "test_error (Prices.test_error) ... ok"),
        ("t.py::test_rounding FAILED   [  1%]", "t.py::test_error PASSED   [ 50%]"),
        ("[gw1] [  1%] FAILED t.py::test_rounding", "[gw0] [ 50%] PASSED t.py::test_error"),
        ("@shop/web:test:   ✖ rounding (1.2ms)", "@shop/api:test:   ✔ throws an error (0.3ms)"),
        ("apps/web test:unit:  FAIL  rounding.js", "apps/api test:unit:  ✓ throws an error"),
        ("web-1  | --- FAIL: TestRounding (0.00s)", "web-1  | === RUN   TestError\nweb-1  | --- PASS: TestError (0s)"),
        ("[  FAILED  ] Prices.Rounding (0 ms)", "[ RUN      ] Prices.Error\n[       OK ] Prices.Error (0 ms)"),
        ("1/9 Test #1: rounding ....***Failed    0.01 sec", "2/9 Test #2: error ....   Passed    0.01 sec"),
    ],
)
def test_a_failed_test_is_shown_with_its_cause_and_passed_tests_are_not(failed: str, passed: str) -> None:
    summary = [f"summary {number}" for number in range(20)]
    log = ["got 1910", failed, "want 1190", *passed.split("\n") * 400, *summary, *passed.split("\n") * 20]
    assert relevant_lines(log[-LOG_LINES:]) == ["got 1910", failed, "want 1190", "…", *summary[-15:]]


def test_a_test_that_never_ended_is_shown() -> None:
    assert relevant_lines(["=== RUN   TestA", "--- PASS: TestA (0.00s)", "=== RUN   TestB"]) == ["…", "=== RUN   TestB"]

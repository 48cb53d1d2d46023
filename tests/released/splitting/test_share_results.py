"""`ShareResults` of 0.5.0 keeps its results for programs that import it."""

import pytest
from pistage.core.splitting.runner_summaries import RunnerSummary
from pistage.core.splitting.share_results import ShareResults

from pistage.core.plans.splits import UNMEASURED, Rerun, Share, ShareReport, Split

PYTHON = ("tests/test_a.py", "tests/test_b.py")


def case(group: str, inner: str = "", more: str = "") -> str:
    return f'<testcase classname="{group}" name="t" time="1" {more}>{inner}</testcase>'


def parsed(files: tuple[str, ...], suites: str, earlier: Rerun | None = None, *, is_go: bool = False) -> ShareResults:
    share = Share(files=files, listing="", title="test", jobs=1)
    results = ShareResults(Split(patterns=("**",), is_by_directory=is_go, share=share), earlier)
    reader = results.tests.reader()
    reader.feed(f"<testsuites>{suites}</testsuites>".encode())
    reader.close()
    return results


def read(
    files: tuple[str, ...], suites: str, *, earlier: Rerun | None = None, is_go: bool = False
) -> tuple[ShareResults, ShareReport]:
    """Conclude the report of a runner that has finished."""
    results = parsed(files, suites, earlier, is_go=is_go)
    summary = RunnerSummary(tests=results.tests.count)
    return results, results.conclude(summary, has_passed=not results.tests.failed, may_rerun=True)


def of_pytest(*cases: str) -> str:
    return f'<testsuite name="pytest" time="{len(cases)}">{"".join(cases)}</testsuite>'


def test_go_and_jest_are_timed_by_their_suites() -> None:
    go = f'<testsuite name="example.com/m/cart" time="1.5">{case("example.com/m/cart") * 3}</testsuite>'
    go += f'<testsuite name="example.com/m" time="0.2">{case("example.com/m", "<failure/>")}</testsuite>'
    report = read((".", "cart"), go, is_go=True)[1]
    assert (report.times_ms, report.rerun and report.rerun.failed) == ((200, 1_500), (0,))
    jest = '<testsuite name="undefined" time="3">' + case(" adds", more='file="a.test.js"') + "</testsuite>"
    assert read(("a.test.js", "empty.test.js"), jest)[1] == ShareReport(times_ms=(3_000, 0))


def test_a_report_without_file_names_gives_no_timings() -> None:
    report = read(("a.test.js",), f'<testsuite name="cart" time="3">{case("cart adds")}</testsuite>')[1]
    assert report.times_ms == (UNMEASURED,)


@pytest.mark.parametrize(
    "rest",
    [
        "",
        case("tests.test_b") + case("tests.other", "<failure/>"),
        case("tests.test_b") + "<testcase/>",
        '<testcase classname="" name="tests.test_b"><error message="in any words"/></testcase>',
        case("tests.test_b") + '</testsuite><testsuite name="unnamed" failures="2">',
    ],
    ids=["a file has not run", "a failure has no file", "interrupted", "collection error", "unnamed failures"],
)
def test_a_doubtful_report_leaves_the_whole_share_to_the_retry(rest: str) -> None:
    assert read(PYTHON, of_pytest(case("tests.test_a", "<failure/>"), case("tests.test_b")))[1].rerun is not None
    assert read(PYTHON, of_pytest(case("tests.test_a", "<failure/>"), rest))[1].rerun is None


@pytest.mark.parametrize(
    ("summary", "obstacle"),
    [
        (RunnerSummary(tests=2), ""),
        (RunnerSummary(tests=2, failed_suites=1), ""),
        (RunnerSummary(), "the output does not show that the runner has finished"),
        (RunnerSummary(tests=1), "the runner's summary differs from the reports"),
        (RunnerSummary(tests=3), "the runner's summary differs from the reports"),
        (RunnerSummary(tests=2, failed_suites=2), "the runner's summary differs from the reports"),
    ],
)
def test_a_retry_omits_files_only_if_the_summary_matches(summary: RunnerSummary, obstacle: str) -> None:
    results = parsed(PYTHON, of_pytest(case("tests.test_a", "<failure/>"), case("tests.test_b")))
    rerun = results.conclude(summary, has_passed=False, may_rerun=True).rerun
    assert (results.obstacle.partition(":")[0], rerun and rerun.failed) == (obstacle, None if obstacle else (0,))


@pytest.mark.parametrize(
    ("time", "inner", "repeated"),
    [("3.029000", "", (0,)), ("3.029000", "<skipped/>", (0, 1)), ("0.000000", "", (0, 1))],
    ids=["passed", "skipped", "killed"],
)
def test_a_retry_repeats_what_a_failure_may_have_cut_short(time: str, inner: str, repeated: tuple[int, ...]) -> None:
    suites = f'<testsuite name="m/a" time="1">{case("m/a", "<failure/>")}</testsuite>'
    suites += f'<testsuite name="m/b" time="{time}">{case("m/b")}{case("m/b", inner)}</testsuite>'
    rerun = read(("a", "b"), suites, is_go=True)[1].rerun
    assert rerun is not None and rerun.failed == repeated


def test_a_failed_test_that_is_skipped_and_then_passes_is_flaky() -> None:
    earlier, failure = None, "<failure/>"
    for a, b in ((failure, failure), ("<skipped/>", failure), ("", "")):
        results, report = read(PYTHON[:2], of_pytest(case("tests.test_a", a), case("tests.test_b", b)), earlier=earlier)
        earlier = report.rerun
    assert len(results.tests.flaky) == 2


def test_an_inherited_test_repeats_both_the_file_that_defines_it_and_the_one_that_runs_it() -> None:
    inherited = case("tests.test_b.TestB", "<failure/>", 'file="tests/test_a.py"')
    rerun = read(PYTHON, of_pytest(case("tests.test_a"), case("tests.test_b"), inherited))[1].rerun
    assert rerun is not None and rerun.failed == (0, 1)


def test_results_and_flaky_tests_survive_a_series_of_retries() -> None:
    files, failure = (*PYTHON, "tests/test_c.py"), "<failure/>"
    first = of_pytest(case("tests.test_a", failure), case("tests.test_b", failure), case("tests.test_c"))
    second = of_pytest(case("tests.test_a"), case("tests.test_b", failure))
    rerun = read(files, second, earlier=read(files, first)[1].rerun)[1].rerun
    assert rerun is not None and rerun.failed == (1,)
    tests = read(files, of_pytest(case("tests.test_b")), earlier=rerun)[0].tests
    assert (tests.passed, tests.skipped, tests.time_s, tests.is_incomplete) == (3, 0, 3, False)
    assert tests.flaky == ["tests.test_a: t", "tests.test_b: t"]
    assert read(files, of_pytest(), earlier=rerun)[0].tests.is_incomplete

"""Tests of attributing JUnit results to files. The attributes are those of pytest, jest-junit and gotestsum."""

from random import Random

import pytest

from pistage.core.plans.splits import UNMEASURED, Rerun, Share, ShareReport, Split
from pistage.core.splitting.attribution import FileIndex
from pistage.core.splitting.share_results import ShareResults

PYTHON = ("tests/test_a.py", "tests/test_b.py")


def case(group: str, inner: str = "", more: str = "") -> str:
    return f'<testcase classname="{group}" name="t" time="1" {more}>{inner}</testcase>'


def read(
    files: tuple[str, ...], suites: str, *, earlier: Rerun | None = None, is_go: bool = False
) -> tuple[ShareResults, ShareReport]:
    share = Share(files=files, listing="", title="test", jobs=1)
    results = ShareResults(Split(patterns=("**",), is_by_directory=is_go, share=share), earlier)
    reader = results.tests.reader()
    reader.feed(f"<testsuites>{suites}</testsuites>".encode())
    reader.close()
    return results, results.conclude(has_passed=not results.tests.failed, may_rerun=True)


def of_pytest(*cases: str) -> str:
    return f'<testsuite name="pytest">{"".join(cases)}</testsuite>'


@pytest.mark.parametrize(
    ("name", "unit"),
    [
        ("tests.test_a.TestInner.TestNested", "tests/test_a.py"),
        ("test_only", "api/tests/test_only.py"),
        ("api.tests.test_a", "api/tests/test_a.py"),
        ("test_a", None),
        ("/workspace/src/cart.test.js", "src/cart.test.js"),
        ("src/cart.test.ts", "src/cart.test.ts"),
        ("com.shop.CartTest$Empty", "src/test/java/com/shop/CartTest.java"),
        ("cart adds an item", None),
        ("", None),
    ],
)
def test_a_name_finds_its_file_unless_it_is_ambiguous(name: str, unit: str | None) -> None:
    units = ["tests/test_a.py", "api/tests/test_a.py", "api/tests/test_only.py", "src/cart.test.js", "src/cart.test.ts"]
    units.append("src/test/java/com/shop/CartTest.java")
    assert FileIndex(units, is_by_directory=False).find(name) == (unit and units.index(unit))


def test_random_modules_and_packages_find_their_own_unit() -> None:
    for rng in map(Random, range(200)):
        paths = sorted({"/".join(rng.choices("abc", k=rng.randint(1, 4))) for _ in range(12)})
        files = FileIndex([f"{path}/test_x.py" for path in paths], is_by_directory=False)
        packages = FileIndex([*paths, "."], is_by_directory=True)
        for at, path in enumerate(paths):
            assert files.find(f"{path.replace('/', '.')}.test_x.TestY") == packages.find(f"example.com/m/{path}") == at
        assert packages.find("example.com/m") == len(paths)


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
        '<testcase classname="" name="tests.test_b"><error message="collection failure"/></testcase>',
        case("tests.test_b") + '</testsuite><testsuite name="unnamed" failures="2">',
    ],
    ids=["a file has not run", "a failure has no file", "interrupted", "collection error", "unnamed failures"],
)
def test_a_doubtful_report_leaves_the_whole_share_to_the_retry(rest: str) -> None:
    assert read(PYTHON, of_pytest(case("tests.test_a", "<failure/>"), case("tests.test_b")))[1].rerun is not None
    assert read(PYTHON, of_pytest(case("tests.test_a", "<failure/>"), rest))[1].rerun is None


def test_an_inherited_test_repeats_both_the_file_that_defines_it_and_the_one_that_runs_it() -> None:
    inherited = case("tests.test_b.TestB", "<failure/>", 'file="tests/test_a.py"')
    rerun = read(PYTHON, of_pytest(case("tests.test_a"), case("tests.test_b"), inherited))[1].rerun
    assert rerun is not None and rerun.failed == (0, 1)


def test_results_and_flaky_tests_survive_a_series_of_retries() -> None:
    files, failure = (*PYTHON, "tests/test_c.py"), "<failure/>"
    first = of_pytest(case("tests.test_a", failure), case("tests.test_b", failure), case("tests.test_c", "<skipped/>"))
    second = of_pytest(case("tests.test_a"), case("tests.test_b", failure))
    rerun = read(files, second, earlier=read(files, first)[1].rerun)[1].rerun
    assert rerun is not None and rerun.failed == (1,)
    tests = read(files, of_pytest(case("tests.test_b")), earlier=rerun)[0].tests
    assert (tests.passed, tests.skipped, tests.time_s, tests.is_incomplete) == (2, 1, 3, False)
    assert tests.flaky == ["tests.test_a: t", "tests.test_b: t"]
    assert read(files, of_pytest(), earlier=rerun)[0].tests.is_incomplete


def test_a_fingerprint_covers_the_content_and_each_test_but_not_their_order() -> None:
    def fingerprints(content: str, *cases: str) -> tuple[str, ...]:
        share = Share(files=PYTHON[:1], listing="", title="test", jobs=1, contents=(content,))
        results = ShareResults(Split(patterns=("**",), share=share))
        reader = results.tests.reader()
        reader.feed(of_pytest(*cases).encode())
        reader.close()
        return results.conclude(has_passed=True, may_rerun=False).fingerprints

    first, second = case("tests.test_a.First"), case("tests.test_a.Second")
    assert fingerprints("1", first, second) == fingerprints("1", second, first) != ()
    others = [(first,), (first, case("tests.test_a.Third")), (first, case("tests.test_a.Second", "<skipped/>"))]
    found = {fingerprints("1", *one) for one in [(first, second), *others]} | {fingerprints("2", first, second)}
    assert len(found) == 5
    assert fingerprints("1", first, case("tests.test_a.Second", "<failure/>")) == ()

"""Tests of attributing JUnit results to files. The attributes are those of pytest, jest-junit and gotestsum."""

from random import Random

import pytest

from pistage.core.plans.splits import UNMEASURED, Share, Split
from pistage.core.splitting.attribution import FileIndex
from pistage.core.splitting.timings import ShareTimings


def suite(name: str, time_s: float, *cases: str) -> str:
    tests = "".join(f'<testcase name="t{number}" time="1" {case}/>' for number, case in enumerate(cases))
    return f'<testsuite name="{name}" time="{time_s}">{tests}</testsuite>'


def parsed(files: tuple[str, ...], suites: str, *, is_go: bool = False) -> ShareTimings:
    share = Share(files=files, listing="", title="test", jobs=1)
    timings = ShareTimings(Split(patterns=("**",), is_by_directory=is_go, share=share))
    reader = timings.tests.reader()
    reader.feed(f"<testsuites>{suites}</testsuites>".encode())
    reader.close()
    return timings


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


def test_go_is_timed_by_its_suites_and_pytest_by_its_tests() -> None:
    go = suite("m/cart", 1.5, *['classname="m/cart"'] * 3) + suite("m", 0.2, 'classname="m"')
    assert parsed((".", "cart"), go, is_go=True).conclude(has_passed=True).times_ms == (200, 1_500)
    python = suite("pytest", 9, 'classname="test_a"', 'classname="test_a"', 'classname="test_b"') * 2
    assert parsed(("test_a.py", "test_b.py"), python).conclude(has_passed=True).times_ms == (4_000, 2_000)


def test_a_file_without_tests_takes_no_time_only_after_a_pass_with_a_complete_report() -> None:
    timings = parsed(("a.test.js", "empty.test.js"), suite("undefined", 3, 'file="a.test.js"'))
    assert timings.conclude(has_passed=True).times_ms == (3_000, 0)
    assert timings.conclude(has_passed=False).times_ms == (3_000, UNMEASURED)
    timings.tests.is_incomplete = True
    assert timings.conclude(has_passed=True).times_ms == ()


def test_a_report_without_file_names_gives_no_timings() -> None:
    timings = parsed(("a.test.js",), suite("cart", 3, 'classname="cart adds"'))
    assert timings.conclude(has_passed=True).times_ms == (UNMEASURED,)


def test_packages_of_a_module_in_the_workdir_are_found() -> None:
    index = FileIndex(["backend/db", "backend"], is_by_directory=True, workdirs={"backend"})
    assert [index.find(name) for name in ("example.com/shop/db", "example.com/shop")] == [0, 1]


def test_files_without_results_are_named_if_that_is_known_or_strict() -> None:
    go = parsed(("tagged", "missed"), suite("m/tagged", 0), is_go=True)
    assert go.files_without_results(is_strict=False) == ["missed"]
    jest = parsed(("a.test.js",), suite("cart", 3, 'classname="cart adds"'))
    assert [jest.files_without_results(is_strict=one) for one in (False, True)] == [[], ["a.test.js"]]

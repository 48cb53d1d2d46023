"""Tests of reading JUnit XML from several tools, and of rejecting invalid input at bounded cost."""

import random

import pytest

from pistage.core.reports import JUnitResults, ReportError
from pistage.core.reports.junit import SLOWEST_MAX
from pistage.core.reports.xml_events import XmlEvents
from tests.support.core.reports.reading import counts, read

PYTEST = """<?xml version="1.0" encoding="utf-8"?><testsuites name="pytest tests"><testsuite name="pytest" errors="1"
failures="1" skipped="1" tests="5" time="0.5"><testcase classname="tests.test_a" name="test_ok[a-b]" time="0.25" />
<testcase classname="tests.test_a" name="test_no" time="0.1"><failure
message="AssertionError: assert 1 == 2">def test_no():
&gt;       assert 1 == 2</failure></testcase>
<testcase classname="tests.test_a" name="test_skip" time="0.000"><skipped type="pytest.skip" message="later">x</skipped>
</testcase><testcase classname="tests.test_a" name="test_teardown" time="0.2"><failure message="first">a</failure>
<error message="second">b</error></testcase></testsuite></testsuites>"""

SUREFIRE = """<?xml version="1.0" encoding="UTF-8"?>
<testsuite xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" name="org.example.AppTest" time="1,234.5" tests="3">
  <properties><property name="java.version" value="21"/></properties>
  <testcase name="adds" classname="org.example.AppTest" time="1,234.5">
    <system-out><![CDATA[<testcase/>]]></system-out></testcase>
  <testcase name="unsteady" classname="org.example.AppTest" time="0.01">
    <flakyFailure message="first" type="org.opentest4j.AssertionFailedError"><stackTrace>x</stackTrace></flakyFailure>
  </testcase>
  <testcase name="broken" classname="org.example.AppTest" time="0.02">
    <error type="java.lang.IllegalStateException">java.lang.IllegalStateException
	at org.example.App.run(App.java:7)</error><rerunFailure message="again"/>
  </testcase>
</testsuite>"""

JEST = """<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="jest tests" tests="2" failures="1" time="1.2"><testsuite name="sum" tests="2">
<testcase classname="sum adds" name="sum adds" time="0.003"></testcase>
<testcase classname="sum subtracts" name="sum subtracts" time="0.004">
<failure>Error: expect(received)</failure></testcase>
</testsuite></testsuites>"""

GO = """<testsuites tests="2"><testsuite name="example.org/app" tests="2">
<testcase classname="example.org/app" name="TestOne" time="0.000"></testcase>
<testcase classname="example.org/app" name="TestTwo/sub_case" time="0.010">
<skipped message="short"></skipped></testcase>
</testsuite></testsuites>"""


@pytest.mark.parametrize(
    ("text", "expected", "time_s"),
    [(PYTEST, (1, 2, 1), 0.55), (SUREFIRE, (2, 1, 0), 1234.53), (JEST, (1, 1, 0), 0.007), (GO, (1, 0, 1), 0.01)],
)
def test_reports_of_known_tools_are_counted(text: str, expected: tuple[int, int, int], time_s: float) -> None:
    results = read(text)
    assert (counts(results), results.time_s) == (expected, pytest.approx(time_s))


def test_failure_has_its_name_and_first_message() -> None:
    first, second = read(PYTEST).failures
    assert (first.name, first.message) == ("tests.test_a: test_no", "AssertionError: assert 1 == 2")
    assert first.text == "def test_no():\n>       assert 1 == 2"
    assert (second.message, second.text) == ("first", "a")
    assert read(SUREFIRE).failures[0].message == "java.lang.IllegalStateException"
    assert read(SUREFIRE).flaky == ["org.example.AppTest: unsteady"]
    assert read(JEST).failures[0].name == "sum subtracts"


def test_reports_are_merged_with_the_slowest_tests_first() -> None:
    results = read(PYTEST, SUREFIRE, JEST, GO)
    assert counts(results) == (5, 4, 2)
    assert results.slowest[:2] == [("org.example.AppTest: adds", 1234.5), ("tests.test_a: test_ok[a-b]", 0.25)]
    many = "".join(f'<testcase name="t{n}" time="{n % 30}"/>' for n in range(1, 100))
    assert [name for name, _ in read(f"<a>{many}</a>").slowest[:4]] == ["t29", "t59", "t89", "t28"]
    assert len(read(f"<a>{many}</a>").slowest) == SLOWEST_MAX


def test_a_test_whose_teardown_fails_too_counts_once() -> None:
    failure, error = "<testcase name='a'><failure/></testcase>", "<testcase name='a'><error/></testcase>"
    assert counts(read(f"<a>{failure}{error}{error}</a>")) == (0, 2, 0)
    assert counts(read(f"<a>{failure}{failure}</a>")) == (0, 2, 0), "two tests may have one name"


@pytest.mark.parametrize(
    ("test", "expected"),
    [
        ("status='run' result='completed'>", (1, 0, 0)),
        ("status='notrun' result='suppressed'>", (0, 0, 1)),
        ("status='run' result='skipped'>", (0, 0, 1)),
        ("status='disabled'><system-out>Disabled</system-out>", (0, 0, 1)),
        ("status='notrun'><skipped message='SKIP_RETURN_CODE=77'/>", (0, 0, 1)),
        ("status='notrun'><skipped message='Unable to find executable'/>", (0, 1, 0)),
        ("status='notrun'><skipped message='Fixture dependency failed'/>", (0, 1, 0)),
        ("status='FAILED'>", (0, 1, 0)),
        ("result='fail'>", (0, 1, 0)),
        ("status='run'><failure/><skipped/>", (0, 1, 0)),
        ("><skipped type='todo'/><failure/>", (0, 0, 1)),
        ("><testcase name='inner'/><failure/>", (1, 1, 0)),
    ],
)
def test_result_follows_the_attributes_and_child_elements(test: str, expected: tuple[int, int, int]) -> None:
    assert counts(read(f"<testsuite><testcase name='a' {test}</testcase></testsuite>")) == expected


def suite(about: str, tests: str) -> str:
    """Build a suite from a string such as "a b:failure": test names, each with an optional child element."""
    named = [test.partition(":") for test in tests.split()]
    cases = "".join(f"<testcase name='{name}' time='0'>{end and f'<{end}/>'}</testcase>" for name, _, end in named)
    return f"<testsuite {about}>{cases}</testsuite>"


@pytest.mark.parametrize(
    ("about", "tests", "expected", "flaky"),
    [
        ("name='pytest' tests='1' failures='1'", "a a a:failure", (0, 1, 0), []),
        # Interleaved by several workers.
        ("name='pytest' tests='2' failures='1'", "a b a b:failure a", (1, 1, 0), ["a"]),
        ("name='pytest' tests='1' failures='1' errors='1'", "a a:failure a:error", (0, 1, 0), []),
        ("name='pytest' tests='1' skipped='1'", "a a:skipped", (0, 0, 1), []),
        ("tests='3' ignored='1'", "a a a b:ignored", (3, 0, 1), []),  # TestNG with a data provider
        ("name='pytest' tests='9'", "a a with_subtests", (2, 0, 0), ["a"]),
        ("name='pytest' tests='2'", "a a", (2, 0, 0), []),  # the test was selected twice
        ("name='renamed' tests='1' errors='1'", "a a:error", (0, 1, 0), []),
        ("tests='1' failures='0'", "a:failure a", (1, 0, 0), ["a"]),
        ("tests='3' failures='1'", "a:failure b a", (2, 1, 0), []),  # two tests with one name
        ("tests='2'", "a a", (2, 0, 0), []),  # Maven's repeated tests
        ("tests='1' failures='1'", "a a b:failure", (2, 1, 0), []),  # Maven's count after a rerun
        ("", "a a:failure", (1, 1, 0), []),
    ],
)
def test_repeated_names_are_reruns_if_the_suite_counts_imply_it(
    about: str, tests: str, expected: tuple[int, int, int], flaky: list[str]
) -> None:
    results = read(suite(about, tests))
    assert (counts(results), results.flaky) == (expected, flaky)


def test_jest_todo_counts_as_skipped() -> None:
    tests = suite("tests='2'", "todo a a")
    results = read(f"<testsuites name='jest tests'>{tests}</testsuites>")
    assert (counts(results), results.flaky) == ((2, 0, 1), [])


@pytest.mark.parametrize("seed", range(30))
def test_interleaved_pytest_reruns_do_not_change_the_counts(seed: int) -> None:
    rng = random.Random(seed)
    ends = {f"t{n}": (rng.randrange(3), rng.choice(["", "failure", "error", "skipped"])) for n in range(40)}
    left = [[*[name] * reruns, f"{name}:{end}"] for name, (reruns, end) in ends.items()]
    written = []
    while left := [tries for tries in left if tries]:
        written.append(rng.choice(left[:3]).pop(0))
    last = [end for _, end in ends.values()]
    failures, errors = last.count("failure"), last.count("error")
    text = suite(f"name='a' tests='40' failures='{failures}' errors='{errors}'", " ".join(written))
    results = read(text, piece=rng.randrange(1, 200))
    assert counts(results) == (last.count(""), failures + errors, last.count("skipped"))
    assert set(results.flaky) == {name for name, (reruns, end) in ends.items() if reruns and not end}


def test_suite_level_error_counts_as_a_failure() -> None:
    broken = read(
        "<testsuites errors='1'><testsuite name='s' errors='1'><error>no class</error></testsuite></testsuites>"
    )
    assert (counts(broken), broken.failures[0].name, broken.failures[0].text) == ((0, 1, 0), "s", "no class")
    silent = suite("failures='2'", "a")
    assert counts(read(f"<testsuites failures='2'>{silent}</testsuites>")) == (1, 2, 0)
    assert counts(read(suite("tests='1' failures='1'", "a:flakyFailure"))) == (1, 0, 0)


def test_truncated_report_raises_but_keeps_its_failures() -> None:
    text = suite("", "a b:failure")
    for length in range(text.index(">") + 1, len(text)):
        results = JUnitResults()
        reader = results.reader()
        reader.feed(text[:length].encode())
        with pytest.raises(ReportError, match="is truncated at line 1"):
            reader.close()
        assert results.failed == ("<failure/>" in text[:length])


def test_empty_suite_is_an_error_only_if_it_claims_tests() -> None:
    assert counts(read("<testsuite tests='0'/>")) == (0, 0, 0)
    for text in ("<testsuite tests='3'/>", "<test-run/>"):
        with pytest.raises(ReportError, match="has no <testcase>"):
            read(GO, text)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig", "iso-8859-1", "windows-1252"])
def test_any_usual_encoding_is_read(encoding: str) -> None:
    declared = "" if "utf" in encoding else f'<?xml version="1.0" encoding="{encoding}"?>'
    text = f'{declared}<a><testcase name="größe"><failure/></testcase></a>'
    assert read(text.encode(encoding)).failures[0].name == "größe"


BOMB = '<!DOCTYPE a [<!ENTITY b "bbbb"><!ENTITY c "&b;&b;">]><a><testcase name="&c;"/></a>'


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (BOMB, "declares an entity"),
        ("<!DOCTYPE a SYSTEM 'a.dtd' [<!ENTITY x SYSTEM 'junit.xml'>]><a>&x;</a>", "declares an entity"),
        ("<!DOCTYPE a [<!ENTITY % x 'y'>]><a/>", "declares an entity"),
        ("<!DOCTYPE a [<!ATTLIST a b CDATA 'c'>]><a/>", "declares an attribute list"),
        ("<a>" * 200, "nested more than 100 elements deep"),
        (f'<a b="{"x" * 3_000_000}"/>', "an element of more than 1 MiB"),
        ("", "not valid XML at line 1"),
        ("PASS", "not valid XML at line 1"),
        ("<a><testcase name='x'/>\n\x1b[31m</a>", "not valid XML at line 2"),
        ("<?xml version='1.0' encoding='x-none'?><a/>", "encoding"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_report_is_rejected_with_a_reason(text: str, reason: str) -> None:
    with pytest.raises(ReportError, match=reason):
        read(text)


@pytest.mark.parametrize("chunk_bytes", [10_000, 50_000, 65_536])
@pytest.mark.parametrize("offset", [0, 30_000, 60_000])
def test_element_just_below_the_size_limit_is_accepted(chunk_bytes: int, offset: int) -> None:
    names = []
    events = XmlEvents(lambda name, _: names.append(name), lambda _: None)
    document = f'<r>{" " * offset}<a m="{"x" * 1_030_000}"/>{" " * 2**20}</r>'.encode()
    for begin in range(0, len(document), chunk_bytes):
        events.feed(document[begin : begin + chunk_bytes])
    events.close()
    assert names == ["r", "a"]


def test_results_before_a_parse_error_are_counted() -> None:
    results = JUnitResults()
    reader = results.reader()
    with pytest.raises(ReportError):
        reader.feed(PYTEST[: PYTEST.index("test_skip")].encode())
        reader.close()
    assert counts(results) == (1, 1, 0)


def test_external_dtd_of_a_doctype_is_not_loaded() -> None:
    assert counts(read("<!DOCTYPE a SYSTEM 'a.dtd'><a><testcase name='x'/></a>")) == (1, 0, 0)


@pytest.mark.parametrize("seed", range(50))
def test_damaged_reports_are_read_or_refused(seed: int) -> None:
    rng = random.Random(seed)
    data = bytearray(rng.choice([PYTEST, SUREFIRE, JEST, GO, BOMB]).encode())
    for _ in range(rng.randrange(1, 10)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    try:
        read(bytes(data[: rng.randrange(len(data))]))
    except ReportError as error:
        assert str(error)


def test_a_time_may_have_a_decimal_comma() -> None:
    results = JUnitResults()
    reader = results.reader()
    reader.feed(b'<testcase name="a" time="0,250"/>')
    reader.close()
    assert results.time_s == 0.25

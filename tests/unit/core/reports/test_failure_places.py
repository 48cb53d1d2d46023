"""Tests of finding a failed test's file and line. Real pytest reports are in the agent's system tests."""

from xml.sax.saxutils import escape

import pytest

from tests.support.core.reports.reading import read

JEST = """Error: boom
    at Object.<anonymous>.exports.boom (/workspace/src/sum.js:1:30)
    at run (/workspace/node_modules/x/test/run.js:7:3)
    at Object.boom (/workspace/src/sum.test.js:7:3)
    at new Promise (<anonymous>)"""
JAVA = """org.opentest4j.AssertionFailedError: expected: <1> but was: <2>
\tat org.junit.jupiter.api.Assertions.assertEquals(Assertions.java:531)
\tat app//com.x.Helper.check(Helper.java:4)
\tat app//com.x.SumTest$Nested.lambda$adds$0(SumTest.java:12)
\tat java.base/java.lang.reflect.Method.invoke(Method.java:568)"""
GO_PANIC = "panic: nil map\n\t/usr/local/go/src/runtime/panic.go:860 +0x13a\n\t/workspace/calc/a_test.go:14 +0x25\n"
PYTHON = (
    'Traceback:\n  File "/lib/unittest/case.py", line 5, in run\n  File "/workspace/t/test_a.py", line 9, in test\n'
)


@pytest.mark.parametrize(
    ("attributes", "text", "place"),
    [
        ("", JEST, ("/workspace/src/sum.test.js", 7)),
        ("", "Error: x\n \u276f src/sum.spec.ts:4:17", ("src/sum.spec.ts", 4)),
        ("", "Error: x\n    at f (/workspace/src/sum.js:1:30)", None),
        ('classname="com.x.SumTest$Nested"', JAVA, ("com/x/SumTest.java", 12)),
        ('classname="com.x.OtherTest"', JAVA, None),
        ('classname="example.com/m/calc"', "    a_test.go:6: got 1", ("a_test.go", 6)),
        ('classname="example.com/m/calc"', "    a_test.go:9: starting\n    a_test.go:10: bad", ("a_test.go", None)),
        ('classname="example.com/m/calc"', "    a_test.go:9: starting\n    b_test.go:10: bad", None),
        ('classname="example.com/m/calc"', GO_PANIC, ("/workspace/calc/a_test.go", 14)),
        ('classname="t.test_a.Case"', PYTHON, ("/workspace/t/test_a.py", 9)),
        ('classname="t.test_a"', "other/test_a.py:3: AssertionError", None),
        ('classname="t.test_a"', "E   t/test_a.py:3: in a message", None),
        ('classname="t.test_a" file="t/test_a.py" line="1"', "t/test_a.py:3: AssertionError", ("t/test_a.py", 3)),
        ('file="a_test.cc" line="5"', "", ("a_test.cc", 5)),
        ('file="a_test.cc" line="-5"', JEST, ("a_test.cc", None)),
        (f'file="{"a" * 600}"', "", None),
    ],
    ids=range(16),
)
def test_a_failure_has_a_place_only_if_the_report_shows_it(attributes: str, text: str, place: object) -> None:
    report = f'<testsuite><testcase name="t" {attributes}><failure>{escape(text)}</failure></testcase></testsuite>'
    (failure,) = read(report).failures
    assert (failure.place and (failure.place.file, failure.place.line)) == place

"""Tests of reading line coverage from Cobertura, lcov, Go, JaCoCo and Clover reports, and of merging reports."""

import random

import pytest

from pistage.core.reports import CoverageReport, ReportError

COBERTURA = """<?xml version="1.0" ?>
<!DOCTYPE coverage SYSTEM "coverage-04.dtd">
<coverage version="7.6" lines-valid="4" lines-covered="3" line-rate="0.75"><packages><package name="."><classes>
<class name="a.py" filename="a.py">
<methods><method name="f"><lines><line number="1" hits="1"/></lines></method></methods>
<lines><line number="1" hits="1"/><line number="2" hits="10"/><line number="3" hits="0"/></lines></class>
<class name="b.py" filename="b.py">
<lines><line number="7" hits="2" branch="true" condition-coverage="50% (1/2)"/></lines>
</class></classes></package></packages></coverage>"""
LCOV = "TN:\nSF:src/a.js\nFN:1,f\nDA:1,5\nDA:2,0\nDA:3,1,checksum\nLF:3\nLH:2\nend_of_record\n"
GO = "mode: set\nexample.org/a/a.go:3.14,5.2 2 1\nexample.org/a/a.go:7.1,9.2 3 0\nexample.org/a/a.go:3.14,5.2 2 0\n"
JACOCO = """<?xml version="1.0"?><!DOCTYPE report PUBLIC "-//JACOCO//DTD Report 1.1//EN" "report.dtd">
<report name="all">
<group name="shop"><package name="a"><class name="a/Cart" sourcefilename="Cart.java"><method name="f" line="4"/></class>
<sourcefile name="Cart.java"><line nr="2" mi="3" ci="0" mb="0" cb="0"/><line nr="4" mi="1" ci="7" mb="2" cb="2"/>
</sourcefile></package>
<package name="b"><sourcefile name="Cart.java"><line nr="4" mi="2" ci="0"/></sourcefile></package>
</group><counter type="LINE" missed="2" covered="1"/></report>"""
CLOVER = """<coverage generated="1" clover="4.5.2"><project>
<package name="a"><file name="Cart.java" path="/a/Cart.java">
<class name="Cart"><metrics statements="3"/></class><line num="3" count="1" type="method"/>
<line num="4" type="cond" truecount="0" falsecount="2"/><line num="5" count="0" type="stmt"/></file></package>
<file name="/b/cart.php"><class name="Cart"/><line num="5" type="stmt" count="20"/>
<line num="6" count="0" type="cond" truecount="0" falsecount="2"/></file></project>
<testproject><file name="CartTest.java"><line num="9" count="1" type="stmt"/></file></testproject></coverage>"""


def read(*texts: str | bytes, piece: int = 1 << 20) -> tuple[int, int]:
    report = CoverageReport()
    for text in texts:
        data = text.encode() if isinstance(text, str) else text
        reader = report.reader()
        for begin in range(0, len(data), piece):
            reader.feed(data[begin : begin + piece])
        reader.close()
    return report.covered, report.lines


@pytest.mark.parametrize(
    ("text", "expected"), [(COBERTURA, (3, 4)), (LCOV, (2, 3)), (GO, (2, 5)), (JACOCO, (1, 3)), (CLOVER, (2, 4))]
)
@pytest.mark.parametrize("piece", [1, 7, 1 << 20])
def test_covered_lines_are_counted(text: str, expected: tuple[int, int], piece: int) -> None:
    assert read(text, piece=piece) == expected


def test_line_is_covered_if_any_report_covers_it() -> None:
    other = LCOV.replace("DA:2,0", "DA:2,1").replace("DA:3,1", "DA:3,0")
    assert read(LCOV, other) == (3, 3)
    assert read(LCOV, LCOV.replace("a.js", "b.js")) == (4, 6)
    assert read(COBERTURA, LCOV, GO) == (7, 12)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "is empty"),
        ("ok  example.org/a  0.01s", "not XML, lcov or a Go coverage profile"),
        ("<CoverageSession/>", "not Cobertura, JaCoCo or Clover: it starts with <CoverageSession>"),
        ("<report name='without debug information'/>", "lists no lines of code"),
        ("mode: set\n", "lists no lines of code"),
        (LCOV.removesuffix("end_of_record\n"), "is truncated"),
        (JACOCO[:-20], "is truncated"),
        ("mode: set\nok\n", "a line that does not belong in a Go coverage profile: 'ok'"),
        ("SF:" + "a" * 100_000, "a line of more than 64 KiB"),
        ("SF:a\n" + "".join(f"SF:{n}\nDA:9999999,1\n" for n in range(10)), "too many lines"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_report_is_rejected_with_a_reason(text: str, reason: str) -> None:
    with pytest.raises(ReportError, match=reason):
        read(text)


@pytest.mark.parametrize("seed", range(30))
def test_random_reports_match_a_naive_count(seed: int) -> None:
    rng = random.Random(seed)
    known: dict[tuple[str, int], bool] = {}
    lines = []
    for _ in range(rng.randrange(1, 500)):
        file, line, hits = rng.choice("abc"), rng.randrange(1, 300), rng.randrange(3)
        known[file, line] = known.get((file, line), False) or hits > 0
        lines.append(f"SF:{file}\nDA:{line},{hits}\nend_of_record\n")
    assert read("".join(lines), piece=rng.randrange(1, 99)) == (sum(known.values()), len(known))


@pytest.mark.parametrize("seed", range(10))
def test_all_xml_formats_count_the_same_lines_alike(seed: int) -> None:
    rng = random.Random(seed)
    files = {name: {rng.randrange(1, 99): rng.choice([0, 1, 10]) for _ in range(30)} for name in "abc"}
    hits = [count for lines in files.values() for count in lines.values()]
    for begin, file, number, count, end in (
        ("<coverage><packages>", "class", "number", "hits", "</packages></coverage>"),
        ("<report><package>", "sourcefile", "nr", "ci", "</package></report>"),
        ("<coverage><project>", "file", "num", "count", "</project></coverage>"),
    ):
        text = begin
        for name, lines in files.items():
            written = "".join(f"<line {number}='{line}' {count}='{times}'/>" for line, times in lines.items())
            text += f"<{file} name='{name}'>{written}</{file}>"
        assert read(text + end, text + end, piece=rng.randrange(1, 99)) == (sum(map(bool, hits)), len(hits))


@pytest.mark.parametrize("seed", range(30))
def test_damaged_reports_are_read_or_refused(seed: int) -> None:
    rng = random.Random(seed)
    data = bytearray(rng.choice([COBERTURA, LCOV, GO, JACOCO, CLOVER]).encode())
    for _ in range(rng.randrange(1, 10)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    try:
        covered, lines = read(bytes(data))
        assert 0 <= covered <= lines
    except ReportError as error:
        assert str(error)


def test_lines_of_methods_count_only_if_their_class_has_none() -> None:
    with_header = COBERTURA.replace('<method name="f"><lines><line number="1"', '<method><lines><line number="9"')
    assert read(with_header) == (3, 4)
    own = '<lines><line number="1" hits="1"/><line number="2" hits="10"/><line number="3" hits="0"/></lines>'
    assert read(with_header.replace(own, "<lines/>")) == (2, 2)


def test_doctype_with_an_empty_subset_is_accepted() -> None:
    assert read(JACOCO.replace('"report.dtd">', '"report.dtd"[]>')) == read(JACOCO)

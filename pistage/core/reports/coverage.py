"""Parsers for code coverage reports: Cobertura, JaCoCo, Clover, lcov and Go cover profiles.

Several reports are merged: a line of a file is covered if any report marks it as covered.
Go counts statements instead of lines.
"""

from __future__ import annotations

import posixpath
import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from pistage.core.reports.failure_places import PATH_CHARS_MAX
from pistage.core.reports.source_paths import ToolPath
from pistage.core.reports.xml_events import ReportError, XmlEvents
from pistage.core.values.text import truncate_end

_LINE_MAX: Final = 10_000_000  # highest line number; no source file is this long
_MARKS_BYTES_MAX: Final = 64 << 20  # total for all source files, at one byte per line
_BLOCKS_MAX: Final = 500_000  # code blocks in Go profiles
_METHOD_LINES_MAX: Final = 500_000  # lines below the <method> elements of one class
_TEXT_LINE_BYTES_MAX: Final = 1 << 16
_BASES_MAX: Final = 100  # <source> elements of a report
# Each source line has a one-byte "mark": 0 if it is not executable, or one of these. They merge with a bitwise or.
_KNOWN = 0b01  # executable, but not covered
_COVERED = 0b11
# A block of a Go profile, such as `a/b.go:10.2,12.16 3 1`. Captures its place, its statements and its hits.
_GO: Final = re.compile(rb"(.+:\d+\.\d+,\d+\.\d+) (\d{1,9}) (\d{1,20})")
# A line record of lcov, such as `DA:12,3`. Captures the line number and the hits.
_LCOV: Final = re.compile(rb"DA:(\d{1,8}),(-?\d{1,20})")


class _Format(Protocol):
    def feed(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class CoverageReport:
    """The merged code coverage from all coverage reports of an attempt."""

    def __init__(self) -> None:
        self.is_incomplete = False  # a report is missing or was only partly read
        self.marked = 0  # how many times a line or block was recorded
        self.bases: tuple[str, ...] = ()  # the source directories that the current report states
        self._path = ""  # of the current report
        self._marks: dict[ToolPath, bytearray] = {}  # by source file: a byte for each line
        self._marks_bytes = 0
        self._blocks: dict[bytes, int] = {}  # statements per Go block, negative if the block was not run

    @property
    def lines(self) -> int:
        """Return the number of executable lines."""
        known = sum(len(marks) - marks.count(0) for marks in self._marks.values())
        return known + sum(map(abs, self._blocks.values()))

    @property
    def covered(self) -> int:
        """Return the number of lines that the tests executed."""
        of_marks = sum(marks.count(_COVERED) for marks in self._marks.values())
        of_blocks = sum(count for count in self._blocks.values() if count > 0)
        return of_marks + of_blocks

    def reader(self, path: str = "", written_ns: int = 0) -> CoverageReader:
        """Return a parser that adds the report at `path`. `written_ns` is not used for coverage.

        The source files of reports with different paths are counted separately until `merge_files` is called.
        """
        self._path = path
        self.bases = ()
        return CoverageReader(self)

    def namesakes(self) -> list[ToolPath]:
        """Return the source files whose name occurs in several reports, and which may therefore be the same."""
        names_and_reports = {(posixpath.basename(one.path), one.report) for one in self._marks}
        report_counts = Counter(name for name, _ in names_and_reports)
        return [one for one in self._marks if report_counts[posixpath.basename(one.path)] > 1]

    def merge_files(self, resolve: Callable[[ToolPath], str | None]) -> list[str]:
        """Merge the coverage of source files that reports name in different ways, such as `a.py` and `src/a.py`.

        `resolve` returns a file's path in the workspace, or None if that is unknown. Return the unresolved paths, which
        stay separate.

        If a path does not resolve but its report states source directories, it is merged with the same path of other
        reports that state the same directories.
        """
        unresolved = set()
        for named in self.namesakes():
            path = resolve(named)
            if path is None and not named.bases:
                unresolved.add(named.path)
                continue
            file = ToolPath(named.path, bases=named.bases) if path is None else ToolPath(path)
            marks = self._marks.pop(named)
            known = self._marks.get(file, b"")
            # As integers, the marks of all lines merge in one bitwise or.
            merged = int.from_bytes(marks, "little") | int.from_bytes(known, "little")
            self._marks[file] = bytearray(merged.to_bytes(max(len(marks), len(known)), "little"))
        return sorted(unresolved)

    def mark(self, file: str, line: int, *, is_covered: bool) -> None:
        """Record an executable line of a source file, and whether it was covered."""
        if not 0 < line <= _LINE_MAX:
            return
        self.marked += 1
        marks = self._marks.setdefault(ToolPath(file, self._path, self.bases), bytearray())
        if line >= len(marks):
            more = line + 1 - len(marks)
            self._marks_bytes += more
            if self._marks_bytes > _MARKS_BYTES_MAX:
                raise ReportError("covers too many lines")
            marks.extend(bytes(more))
        marks[line] = max(marks[line], _COVERED if is_covered else _KNOWN)

    def mark_block(self, place: bytes, statements: int, *, is_covered: bool) -> None:
        """Record a block of statements from a Go coverage profile, and whether the tests executed the block.

        The profiles of several packages may list the same block. Such a block counts only once, and is covered if any
        profile marks it as covered.
        """
        if place not in self._blocks and len(self._blocks) >= _BLOCKS_MAX:
            raise ReportError("covers too many blocks")
        self.marked += 1
        signed_count = statements if is_covered else -statements
        # A covered block has a positive count, so `max` keeps it covered.
        self._blocks[place] = max(self._blocks.get(place, signed_count), signed_count)


class CoverageReader:
    """An incremental parser for one coverage report, which detects the format from the first bytes.

    Data that was parsed before an error still counts.
    """

    def __init__(self, report: CoverageReport) -> None:
        self._report = report
        self._format: _Format | None = None
        self._head = b""
        self._marked_before = report.marked

    def feed(self, data: bytes) -> None:
        """Parse the next chunk. Raise `ReportError` if the report is in none of the supported formats."""
        if self._format is not None:
            self._format.feed(data)
            return
        self._head += data
        if len(self._head.lstrip()) >= 8:  # enough for a byte-order mark and `mode:`
            self._begin()

    def close(self) -> None:
        """Finish parsing. Raise `ReportError` if the report is truncated or covers no lines."""
        if self._format is None:
            self._begin()
        assert self._format is not None, "the format must have been detected"
        self._format.close()
        if self._report.marked == self._marked_before:
            raise ReportError("lists no lines of code")

    def _begin(self) -> None:
        """Detect the format from the buffered first bytes, and pass them to its parser."""
        begin = self._head.removeprefix(b"\xef\xbb\xbf").lstrip()  # without UTF-8's byte-order mark
        if begin.startswith((b"<", b"\xff\xfe", b"\xfe\xff")):  # a tag, or a byte-order mark of UTF-16
            self._format = _Xml(self._report)
        elif begin.startswith(b"mode:"):
            self._format = _GoProfile(self._report)
        elif re.match(rb"(?:TN|SF|VER|#)", begin):
            self._format = _Lcov(self._report)
        else:
            raise ReportError("is empty" if not begin else "is not XML, lcov or a Go coverage profile")
        self._format.feed(self._head)
        self._head = b""


class _Xml:
    """Parser for the XML coverage formats: Cobertura and Clover (both rooted at <coverage>) and JaCoCo.

    All three have <line> elements, with different attribute names.
    """

    def __init__(self, report: CoverageReport) -> None:
        self._report = report
        self._open: list[tuple[str, Mapping[str, str]]] = []  # name and attributes of each open element, root first
        self._file: str | None = None  # the source file of the next <line> elements, or None to ignore them
        self._source = ""  # the text of the current <source> element, which names a source directory
        # Whether each line below the <method> elements of the current class is covered. These lines count only if the
        # class has none of its own, because Istanbul lists the header of each function there.
        self._method_lines: dict[int, bool] = {}
        self._has_own_lines = False
        self._events = XmlEvents(self._begin, self._end, self._write)

    def feed(self, data: bytes) -> None:
        self._events.feed(data)

    def close(self) -> None:
        self._events.close()

    def _begin(self, name: str, attributes: Mapping[str, str]) -> None:
        if not self._open and name not in {"coverage", "report"}:
            raise ReportError(f"is XML, but not Cobertura, JaCoCo or Clover: it starts with <{truncate_end(name, 40)}>")
        self._open.append((name, attributes))
        outermost = [element for element, _ in self._open[:2]]  # the root and its child, which tell the formats apart
        match name, outermost:
            case "line", _:
                self._line(attributes)
            case _, [_, "testproject"]:  # Clover lists the lines of the tests themselves here
                self._file = None
            case "file", [_, "project"]:  # Clover
                self._file = attributes.get("path") or attributes.get("name", "")
            case "sourcefile", ["report", _]:  # JaCoCo: inside a package, which may be nested in groups
                self._file = "/".join(one.get("name", "") for _, one in self._open[1:])
            case "class", ["coverage", below] if below != "project":  # Cobertura
                self._has_own_lines = False
                self._file = attributes.get("filename") or attributes.get("name", "")

    def _end(self, name: str) -> None:
        self._open.pop()
        if name == "source":
            self._report.bases = (*self._report.bases, self._source.strip())[:_BASES_MAX]
            self._source = ""
        elif name == "class":
            self._end_class()

    def _end_class(self) -> None:
        if self._file is not None and not self._has_own_lines:
            for number, is_covered in self._method_lines.items():
                self._report.mark(self._file, number, is_covered=is_covered)
        self._method_lines = {}

    def _write(self, text: str) -> None:
        innermost, _ = self._open[-1]
        if innermost == "source":
            self._source = (self._source + text)[:PATH_CHARS_MAX]

    def _line(self, attributes: Mapping[str, str]) -> None:
        """Record a <line>. Cobertura has `number` and `hits`, JaCoCo `nr` and `ci`, and Clover `num` and `count`."""
        number = attributes.get("number") or attributes.get("nr") or attributes.get("num", "")
        is_line_number = number.isdecimal() and len(number) < 9
        is_method_header = attributes.get("type") == "method"  # Clover also lists the first line of each method
        if self._file is None or not is_line_number or is_method_header:
            return
        is_covered = _is_line_covered(attributes)
        if any(element == "method" for element, _ in self._open[-3:]):  # <method><lines><line>
            self._add_method_line(int(number), is_covered=is_covered)
        else:
            self._has_own_lines = True
            self._report.mark(self._file, int(number), is_covered=is_covered)

    def _add_method_line(self, number: int, *, is_covered: bool) -> None:
        if len(self._method_lines) >= _METHOD_LINES_MAX:
            raise ReportError("covers too many lines")
        self._method_lines[number] = is_covered or self._method_lines.get(number, False)


def _is_line_covered(attributes: Mapping[str, str]) -> bool:
    """Return whether the attributes of a <line> show that it was executed."""
    for key in ("hits", "ci", "count"):
        if key in attributes:
            return _has_hits(attributes[key])
    # For a condition in Java, Clover has separate counts for its two outcomes.
    return _has_hits(attributes.get("truecount", "")) or _has_hits(attributes.get("falsecount", ""))


def _has_hits(count: str) -> bool:
    """Return False if a count is empty, zero or -1. It is compared as text, so no malformed number can raise."""
    return count.strip("0") not in {"", "-1"}


class _Lines:
    """Base class of the parsers for coverage formats with one record per line."""

    def __init__(self, report: CoverageReport) -> None:
        self.report = report
        self._rest = b""

    def feed(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > _TEXT_LINE_BYTES_MAX:
            raise ReportError(f"has a line of more than {_TEXT_LINE_BYTES_MAX >> 10} KiB")
        for line in lines:
            self.read(line.strip())

    def close(self) -> None:
        self.read(self._rest.strip())

    def read(self, line: bytes) -> None:
        raise NotImplementedError


class _Lcov(_Lines):
    _file = ""
    _is_in_record = False

    def close(self) -> None:
        super().close()
        if self._is_in_record:
            raise ReportError("is truncated: its last file has no end_of_record")

    def read(self, line: bytes) -> None:
        if line.startswith(b"SF:"):
            self._file = line.removeprefix(b"SF:").decode("utf-8", "replace")
            self._is_in_record = True
        elif line == b"end_of_record":
            self._is_in_record = False
        elif found := _LCOV.match(line):
            self.report.mark(self._file, int(found[1]), is_covered=int(found[2]) > 0)


class _GoProfile(_Lines):
    def read(self, line: bytes) -> None:
        if found := _GO.fullmatch(line):
            self.report.mark_block(found[1], int(found[2]), is_covered=int(found[3]) > 0)
        elif line and not line.startswith(b"mode:"):
            excerpt = truncate_end(line.decode("utf-8", "replace"), 60)
            raise ReportError(f"has a line that does not belong in a Go coverage profile: '{excerpt}'")

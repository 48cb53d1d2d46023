"""Finds the file and line of a failed test, in its traceback or in the attributes of its JUnit element."""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.value import Frozen

PATH_CHARS_MAX: Final = 500
_LINE: Final = r"(?P<line>[1-9]\d{0,8})"
# Each pattern for a frame follows an example of the lines that it matches.
# tests/test_cart.py:18: AssertionError
_PYTEST: Final = re.compile(rf"^(?P<file>[^\s>][^\n:]*\.py):{_LINE}:(?: |$)", re.MULTILINE)
# File "tests/test_cart.py", line 18, in test_total
_PYTHON: Final = re.compile(rf'^ *File "(?P<file>[^\n"]+\.py)", line {_LINE}, in ', re.MULTILINE)
# at total (file:///app/cart.test.ts:18:5). Vitest writes an arrow, U+276F, instead of "at".
_JAVASCRIPT: Final = re.compile(
    rf"^[ \t]*(?:at|\u276f) (?:[^\n(]* \(|async )?(?:file://)?(?P<file>[^\s(][^\n():]*\.[cm]?[jt]sx?):{_LINE}:\d+\)?$",
    re.MULTILINE,
)
# The path of a test file, such as cart.test.ts, __tests__/a/cart.js or test/cart.js.
_JAVASCRIPT_TEST: Final = re.compile(r"[._-](?:test|spec)\.\w+$|(?:^|/)(?:__tests__/|tests?/[^/]+$)")
# at app//com.shop.CartTest.total(CartTest.java:18)
_JVM: Final = re.compile(
    rf"^[ \t]*at (?:\S*/)?(?P<class>[\w.$]+)\.[^\n.(]+\((?P<file>\w+\.(?:java|kt|scala|groovy)):{_LINE}\)", re.MULTILINE
)
# /src/shop/cart_test.go:18 +0x1d
_GO_PANIC: Final = re.compile(rf"^\t(?P<file>/[^\n:]+_test\.go):{_LINE}(?: \+0x|$)", re.MULTILINE)
# cart_test.go:18: got 2, want 3
_GO_LOG: Final = re.compile(rf"^[ \t]*(?P<file>[\w.-]+_test\.go):{_LINE}: ", re.MULTILINE)


class FailurePlace(Frozen):
    """Where a test failed. `file` is absolute, or relative to a directory that the report does not name."""

    file: str
    line: int | None = None
    #: The package of a Go or JVM test, as a path. `file` then has meaning only if the workspace has such a file.
    package: str | None = None


def place_of(text: str, *, group: str, file: str, line: int | None) -> FailurePlace | None:
    """Return where a test failed, given its failure output `text` and its attributes `classname`, `file` and `line`.

    `group` is the attribute `classname`. The traceback names the failing line, whereas the attributes only name the
    start of the test. The traceback is therefore preferred, unless it points into a file other than `file`.
    """
    traced = _in_python(text, group) or _in_javascript(text) or _in_jvm(text, group) or _in_go(text, group)
    if file and (traced is None or posixpath.basename(traced.file) != posixpath.basename(file)):
        traced = FailurePlace(file=file, line=line or None)
    return traced if traced is not None and len(traced.file) <= PATH_CHARS_MAX else None


def _in_python(text: str, group: str) -> FailurePlace | None:
    """Return the outermost frame in the test's own module."""
    frames = (*_PYTEST.finditer(text), *_PYTHON.finditer(text))
    return next((_place(one) for one in frames if _is_in_module(one["file"], group)), None)


def _is_in_module(file: str, group: str) -> bool:
    """Return whether `file` is the module in the dotted name `group`, which may continue with class names.

    Both are compared backward from the module's name, until either ends. For example, `/app/tests/test_cart.py` matches
    `tests.test_cart.TestTotal`, but not `unit.test_cart.TestTotal`.
    """
    parts = file.removesuffix(".py").replace(".", "/").split("/")
    names = group.split(".")
    for index, name in enumerate(names):
        if name != parts[-1]:
            continue
        module = names[: index + 1]
        if all(in_path == in_name for in_path, in_name in zip(reversed(parts), reversed(module), strict=False)):
            return True
    return False


def _in_javascript(text: str) -> FailurePlace | None:
    """Return the innermost frame in a test file."""
    own = (one for one in _JAVASCRIPT.finditer(text) if "node_modules/" not in one["file"])
    return next((_place(one) for one in own if _JAVASCRIPT_TEST.search(one["file"])), None)


def _in_jvm(text: str, group: str) -> FailurePlace | None:
    """Return the innermost frame in the test's own class."""
    for frame in _JVM.finditer(text):
        name = frame["class"].partition("$")[0]  # the outer class of `Outer$Inner`
        if name == group.partition("$")[0]:
            package = name.rpartition(".")[0].replace(".", "/")
            return FailurePlace(file=posixpath.join(package, frame["file"]), line=int(frame["line"]), package=package)
    return None


def _in_go(text: str, group: str) -> FailurePlace | None:
    """Return the test's frame in a panic, or else the place of its messages.

    `t.Log` and `t.Error` print alike, so messages from several lines identify only the file.
    """
    if frame := _GO_PANIC.search(text):
        return _place(frame)
    places = {(one["file"], int(one["line"])) for one in _GO_LOG.finditer(text)}
    if len({file for file, _ in places}) != 1:
        return None
    has_one_line = len(places) == 1
    file, line = places.pop()
    return FailurePlace(file=file, line=line if has_one_line else None, package=group)


def _place(frame: re.Match[str]) -> FailurePlace:
    return FailurePlace(file=frame["file"], line=int(frame["line"]))

"""Tests of the structure of the supervisor's C sources."""

import re
from graphlib import TopologicalSorter

from tests.support.paths import ROOT

COMMENT_OR_LITERAL = re.compile(r"""/\*.*?\*/|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
#: A function or a variable that a file defines for other files. Such a line is not indented.
EXPORT = re.compile(r"^(?!static|enum|typedef)\w[\w *]*?[ *](\w+)(\(|\[| =|;)", re.MULTILINE)


def dependencies() -> dict[str, set[str]]:
    """Map each C file to the other files whose functions it calls, or whose variables it uses."""
    sources = {
        file.name: COMMENT_OR_LITERAL.sub("", file.read_text(encoding="utf-8"))
        for file in (ROOT / "supervisor").glob("*.c")
    }
    used: dict[str, set[str]] = {file: set() for file in sources}
    for owner, source in sources.items():
        for name, after in EXPORT.findall(source):
            # A function is called, or ends a row of main.c's table. Local variables may have its name.
            use = re.compile(rf"\b{name}[(}}]" if after == "(" else rf"\b{name}\b")
            for user in sources.keys() - {owner}:
                if use.search(sources[user]):
                    used[user].add(owner)
    return used


def test_files_of_the_supervisor_have_no_cyclic_dependency() -> None:
    used = dependencies()
    assert {"attend.c", "frames.c"} <= used["keep.c"]  # a call and a variable are both found
    assert "keep.c" in used["main.c"]
    used["kernel.c"].remove("main.c")  # the entry point calls `main`, as in a C library
    TopologicalSorter(used).prepare()  # raises an error that lists the cycle

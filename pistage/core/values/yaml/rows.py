"""The lowest layer of the YAML parser: the document's lines ("rows"), the current position, and positioned errors."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import DocumentBounds, Path, SourcePosition, UnreadableError
from pistage.core.values.text import INVISIBLE
from pistage.core.values.yaml.anchors import Anchors
from pistage.core.values.yaml.repairs import RepairRemark

_BLANKS: Final = re.compile(rf"[ \t{INVISIBLE}]*+")
#: The characters that must follow `-`, `?` or `:` for it to be an indicator rather than part of a scalar.
BLANK: Final = frozenset((" ", "\t", ""))
MARKER: Final = re.compile(r"(?:---|\.\.\.)(?=[ \t]|$)")
_NO_INDENT: Final = -1  # the `indent` at the end of a document; it is below every real one, so it ends all blocks
_BEFORE_FIRST_LINE: Final = -1  # the line number until `next_row` is first called
_UNCLEAR: Final = frozenset(f"#\t{INVISIBLE}")  # a line that starts with one of these may still be blank

QUOTE_IT: Final = "put the whole value in quotes"
INDENT: Final = "give keys of one mapping, and '-' of one list, the same indentation"


class RowReader:
    """The base class of the YAML parser, which tracks the current position in the document's lines.

    - The position is character `at` of line `n`, both counted from 0. `row` is the text of that line.
    - `indent` is the indentation of that line. It is `_NO_INDENT` at the end of the text, and on a line with one of the
      document markers `---` and `...`.
    - `before` is the number of the previously parsed line.
    - `has_comment` is true if there was a comment between the previous line and the current line.
    """

    def __init__(self, text: str) -> None:
        self.rows = text.split("\n")
        self.n: int = _BEFORE_FIRST_LINE
        self.row = ""
        self.at = 0
        self.indent: int = _NO_INDENT
        self.before: int = _BEFORE_FIRST_LINE
        self.has_comment = False
        self.bounds = DocumentBounds(may_merge=True)
        self.anchors = Anchors(self.bounds)
        self.remarks: list[RepairRemark] = []

    def next_row(self) -> None:
        """Advance to the next line that has more than whitespace and comments."""
        self.before = n = self.n
        self.has_comment = False
        rows = self.rows
        while (n := n + 1) < len(rows):
            row = rows[n]
            rest = row.lstrip(" ")
            if not rest:
                continue
            if rest[0] in _UNCLEAR:
                content = rest[skip_blanks(rest, 0) :]
                if not content or content.startswith("#"):
                    self.has_comment = self.has_comment or "#" in rest
                    continue
            if rest[0] == "\ufeff":  # a byte-order mark left by concatenating files
                rows[n] = row.replace("\ufeff", "", 1)
                n -= 1  # read this line again
                continue
            self.n = n
            self.row = row
            self.at = self.indent = len(row) - len(rest)
            if rest[0] in "-." and self.indent == 0 and MARKER.match(row):
                self.indent = _NO_INDENT
            return
        self.n = len(rows)
        self.row = ""
        self.at = 0
        self.indent = _NO_INDENT

    def place(self, path: Path, at: int | None = None) -> SourcePosition:
        """Return the current source position, or the position of character `at` in the current line."""
        return SourcePosition(line=self.n + 1, column=(self.at if at is None else at) + 1, path=path)

    def fault(
        self, message: str, hint: str, path: Path, *, at: int | None = None, n: int | None = None
    ) -> UnreadableError:
        """Build a YAML syntax error at the current position, or at character `at` of line `n`."""
        n = min(self.n if n is None else n, len(self.rows) - 1)
        place = SourcePosition(line=n + 1, column=(self.at if at is None else at) + 1, path=path)
        return UnreadableError("bad-yaml", f"not valid YAML: {message}", hint, place)

    def tabbed(self, path: Path) -> UnreadableError:
        """Build the error for a tab in the indentation of a key or list item."""
        return self.fault("tabs are not allowed in indentation", "indent with spaces", path)


def match_end(pattern: re.Pattern[str], row: str, at: int) -> int:
    """Match `pattern` in the line `row` from the offset `at`, and return where the match ends, or `at` if there is
    none.
    """
    found = pattern.match(row, at)
    return at if found is None else found.end()


def skip_blanks(row: str, at: int) -> int:
    """Return the offset of the first non-whitespace character at or after `at`."""
    return match_end(_BLANKS, row, at)

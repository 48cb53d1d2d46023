"""The part of the YAML parser that reads plain, quoted and block scalars, on one or several lines."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import Path, ScalarNode, SourcePosition, UnreadableError
from pistage.core.values.scalars import kind_of
from pistage.core.values.text import INVISIBLE, TYPOGRAPHIC_QUOTES, describe_character
from pistage.core.values.yaml.repairs import office_quotes
from pistage.core.values.yaml.rows import BLANK, MARKER, QUOTE_IT, RowReader, match_end, skip_blanks

# The atomic groups and possessive quantifiers in these patterns prevent backtracking on long lines.
#: An unquoted scalar. It ends before a `:` that a blank or the line's end follows, and before a `#` after a blank.
_PLAIN: Final = re.compile(r"(?>(?:[^:#]++|:(?=[^ \t])|(?<![ \t])#)*)")
#: The text of a quoted string, up to its closing quote or the end of the line. `\"` and `''` do not close it.
_DOUBLE: Final = re.compile(r"(?>(?:[^\"\\]++|\\(?:.|$))*)")
_SINGLE: Final = re.compile(r"(?>(?:[^']++|'')*)")
#: The header of a block scalar, such as `|`, `>-` or `|2+`. The digit is the indentation, and the sign tells whether
#: final line breaks are kept (`+`) or dropped (`-`). They may come in either order.
_HEADER: Final = re.compile(r"[|>](?:(?P<keep>[+-])?(?P<digit>[1-9])?|(?P<digit2>[1-9])(?P<keep2>[+-]))(?=[ \t#]|$)")
#: An escape in double quotes: a code point of 2, 4 or 8 hexadecimal digits, or a single character.
_ESCAPE: Final = re.compile(r"\\(?:x([0-9A-Fa-f]{2})|u([0-9A-Fa-f]{4})|U([0-9A-Fa-f]{8})|(.))", re.DOTALL)
_ESCAPES: Final = {
    "0": "\0",
    "a": "\a",
    "b": "\b",
    "t": "\t",
    "\t": "\t",
    "n": "\n",
    "v": "\v",
    "f": "\f",
    "r": "\r",
    "e": "\x1b",
    " ": " ",
    '"': '"',
    "/": "/",
    "\\": "\\",
    "N": "\x85",
    "_": "\xa0",
    "L": "\u2028",
    "P": "\u2029",
}
_CODE_POINT_MAX: Final = 0x10FFFF
_PAIR: Final = re.compile("[\ud800-\udbff][\udc00-\udfff]")  # a UTF-16 surrogate pair, as JSON escapes write it
_BLANK_OR_INVISIBLE: Final = f" \t{INVISIBLE}"
#: For each kind of quote, the hint on how to write it inside a string.
_INNER_QUOTE_HINTS: Final = {
    "'": "within single quotes write an apostrophe as '', or use double quotes",
    '"': 'within double quotes write a quote as \\", or use single quotes',
}
#: Dashes, the minus sign and bullets, which look like the `-` of a list item.
_DASHES: Final = frozenset("\u2010\u2011\u2012\u2013\u2014\u2212\u2022\u00b7")
#: Indicators of unsupported features, each with its diagnostic code and the name of the feature.
_PROPERTIES: Final = {"&": ("anchor", "anchors"), "*": ("alias", "aliases"), "!": ("tag", "tags")}
_NAME: Final = re.compile(r"[\w-]+")


class ScalarReader(RowReader):
    """The part of the YAML parser that reads scalars: unquoted values, quoted strings, and `|` and `>` blocks.

    Each method parses from the current position, and moves that position past the scalar. The position is the index
    `at` in the text `row`, which is line `n` counted from 0. A parameter `parent` is the indentation of the enclosing
    mapping or list.
    """

    def plain(self, parent: int, path: Path) -> ScalarNode:
        """Parse an unquoted scalar. Lines that are indented deeper than `parent` continue it, unless they are keys."""
        row = self.row
        at = self.at
        line = self.n + 1
        end = match_end(_PLAIN, row, at)
        text = row[at:end].rstrip(" \t")
        if end < len(row) and row[end] == ":":
            raise self.colon(path, end)
        ends_with_comment = end < len(row)
        rows: tuple[str, ...] = ()
        self.next_row()
        has_skipped_comment_line = self.has_comment  # set by `next_row`
        if self.indent > parent and not ends_with_comment and not has_skipped_comment_line:  # a comment ends the scalar
            text, rows = self._continued(text, parent, path)
        if not text.isascii():
            text = self.seen(text, SourcePosition(line=line, column=at + 1, path=path))
        return ScalarNode(
            text=text, kind=kind_of(text), line=line, column=at + 1, path=path, rows=rows, has_comment=ends_with_comment
        )

    def seen(self, text: str, place: SourcePosition) -> str:
        """Return an unquoted string as its author has seen it: without invisible characters at its start and end.

        Also record a warning if the string is enclosed in typographic quotes, which YAML does not treat as quotes.
        """
        if text.isascii():
            return text
        text = text.strip(_BLANK_OR_INVISIBLE)
        if text[:1] in TYPOGRAPHIC_QUOTES and text[-1] in TYPOGRAPHIC_QUOTES:
            self.remarks.append(office_quotes(place, text))
        return text

    def _continued(self, text: str, parent: int, path: Path) -> tuple[str, tuple[str, ...]]:
        """Read the remaining lines of an unquoted YAML string whose first line is `text`.

        The string continues on lines that are indented deeper than `parent`. Return the joined string and its separate
        lines. The second result is empty if the string has only one line.
        """
        parts = [text]  # lines alternate with their separators
        while self.indent > parent and not self.has_comment:
            row = self.row
            may_end_early = ":" in row or "#" in row
            end = match_end(_PLAIN, row, skip_blanks(row, self.at)) if may_end_early else len(row)
            if end < len(row) and row[end] == ":":
                if len(parts) > 1:
                    raise self.colon(path, end)
                break  # an over-indented key, which the caller reports
            blank_lines = self.n - self.before - 1  # `before` is the line that was parsed last
            separator = "\n" * blank_lines if blank_lines > 0 else " "
            parts += (separator, row[:end].strip(" \t"))
            self.next_row()
            if end < len(row):  # a comment ends the scalar
                break
        lines = tuple(parts[::2]) if len(parts) > 1 else ()
        return "".join(parts), lines

    def check_key(self, text: str, path: Path, at: int) -> None:
        """Reject an unquoted key that starts with a lookalike of a space, a dash or a quote."""
        if text.isascii():
            return
        blank = text.removeprefix("-")[:1]  # the first character, or the one after a list item's dash
        if blank and blank in INVISIBLE:
            raise self.fault(f"expected a space, found {describe_character(blank)}", "use a plain space", path, at=at)
        if text[0] in TYPOGRAPHIC_QUOTES and text[-1] in TYPOGRAPHIC_QUOTES:
            message = f"this key is in typographic quotes ({text[0]})"
            raise self.fault(message, 'replace them with ", or remove them', path, at=at)
        if text[0] in _DASHES and text[1:2] in (" ", "\u00a0"):
            raise self.fault(
                f"expected '-', found {describe_character(text[0])}", "write '-' before an item", path, at=at
            )

    def quoted(self, path: Path) -> str:
        """Parse a string in single or double quotes."""
        quote = self.row[self.at]
        begun = self.n
        column = self.at
        body = _DOUBLE if quote == '"' else _SINGLE
        unclosed = f"the quoted string that starts on line {begun + 1} is not closed"
        parts: list[str] = []
        start = self.at + 1
        while True:
            end = match_end(body, self.row, start)
            parts.append(self.row[start:end])
            if end < len(self.row):
                break
            self.n += 1
            if self.n == len(self.rows):
                raise self.fault(unclosed, "close the quotes", path, at=column, n=begun)
            self.row = self.rows[self.n]
            start = 0
            if MARKER.match(self.row):  # `---` or `...` ends the document
                raise self.fault(unclosed, "close the quotes", path, at=column, n=begun)
        self.at = end + 1
        text = parts[0] if len(parts) == 1 else _folded(parts, has_escapes=quote == '"')
        if quote == "'":
            return text.replace("''", "'")
        if "\\" not in text:
            return text
        return self._unescaped(text, path, begun, column)

    def _unescaped(self, text: str, path: Path, begun: int, column: int) -> str:
        """Replace the escapes in a double-quoted string. Errors point at its opening quote, in the line `begun`."""

        def char(found: re.Match[str]) -> str:
            two_digits, four_digits, eight_digits, character = found.groups()
            code = two_digits or four_digits or eight_digits
            if code is None:
                made = _ESCAPES.get(character)
            else:
                code_point = int(code, 16)
                made = chr(code_point) if code_point <= _CODE_POINT_MAX else None
            if made is None:
                raise self.fault(
                    f"'{found[0][:2]}' is not a valid escape in double quotes",
                    "write a \\ as \\\\, or use single quotes",
                    path,
                    at=column,
                    n=begun,
                )
            return made

        text = _ESCAPE.sub(char, text)
        text = _PAIR.sub(lambda pair: pair[0].encode("utf-16", "surrogatepass").decode("utf-16"), text)
        # Raises an error if an escape has produced a NUL or a lone surrogate.
        self.bounds.characters(text, SourcePosition(line=begun + 1, column=column + 1, path=path))
        return text

    def block(self, parent: int, path: Path) -> str:
        """Parse a multi-line YAML string that starts with `|` or `>`.

        Its lines are those indented deeper than `parent`, the indentation of the enclosing mapping or list.
        """
        row = self.row
        at = self.at
        header = _HEADER.match(row, at)
        rest = skip_blanks(row, header.end() if header else at + 1)
        if header is None or (rest < len(row) and row[rest] != "#"):
            message = f"unexpected text after '{row[at]}', which starts a block on the lines below"
            raise self.fault(message, f"{QUOTE_IT}, or write the text below", path, at=rest)
        first = self.n + 1
        digit = header["digit"] or header["digit2"]
        chomping = header["keep"] or header["keep2"]
        # An explicit indentation is relative to the enclosing block. The root's `parent` is -1, and counts as 0 here.
        indent = max(parent, 0) + int(digit) if digit else self._indent_below(first, parent)
        text_end, end = self._block_ends(first, indent)
        lines = [row[indent:] for row in self.rows[first:text_end]]
        is_literal = header[0].startswith("|")
        text = "\n".join(lines) if is_literal else _folded_block(lines)
        text += self._final_breaks(chomping, has_text=bool(lines), text_end=text_end, end=end)
        self.n = end - 1  # the block's last line
        self.next_row()
        if self.indent > parent:
            message = f"this line is indented less than the block that starts on line {first + 1}"
            raise self.fault(message, "indent all lines of the block equally", path)
        return text

    def _final_breaks(self, chomping: str | None, *, has_text: bool, text_end: int, end: int) -> str:
        """Return the line breaks at the end of a block scalar. `text_end` and `end` come from `_block_ends`.

        By default, the break after the last line of text is kept. The sign `-` drops it. The sign `+` also keeps the
        blank lines that follow.
        """
        if chomping == "-":
            return ""
        last_break = "\n" if has_text and text_end < len(self.rows) else ""
        if chomping != "+":
            return last_break
        trailing_breaks = end - text_end
        if end == len(self.rows):  # the last line of the input has no line break
            trailing_breaks -= 1
        return last_break + "\n" * trailing_breaks

    def _block_ends(self, first: int, indent: int) -> tuple[int, int]:
        """Return the line after a block's last text, and the line after the blank lines that follow that text."""
        end = text_end = first
        while end < len(self.rows):
            row = self.rows[end]
            is_outdented = row[:indent].strip(" ") and row.strip(" \t")  # a blank line is never outdented
            if is_outdented or (indent == 0 and MARKER.match(row)):
                break
            end += 1
            if row[indent:]:
                text_end = end
        return text_end, end

    def _indent_below(self, first: int, parent: int) -> int:
        """Return the indentation of the first non-blank line of a block scalar, and at least `parent` + 1.

        If all remaining lines are blank, return the length of the longest one, so that none of them counts as text.
        """
        longest = parent + 1
        for row in self.rows[first:]:
            rest = row.lstrip(" ")
            spaces = len(row) - len(rest)
            is_inside_block = spaces > parent
            text = rest if is_inside_block else rest.strip("\t")  # tabs count as text only inside the block
            if text:
                return max(spaces, parent + 1)
            longest = max(longest, len(row))
        return longest

    def end_row(self, path: Path, closed: str) -> None:
        """Advance to the next line after a quoted or bracketed YAML value.

        Raise an error if more than a comment follows the value.

        `closed` describes the value's closing quote or bracket for the error message.
        """
        row = self.row
        at = skip_blanks(row, self.at)
        if at < len(row) and row[at] != "#":
            if row[at] == ":" and row[at + 1 : at + 2] in BLANK:
                raise self.colon(path, at)
            hint = QUOTE_IT
            if at == self.at and row[at].isalnum():  # as in 'it's', where the quote was not meant to close the string
                hint = _INNER_QUOTE_HINTS.get(row[at - 1], hint)
            raise self.fault(f"unexpected text after the closing {closed}", hint, path, at=at)
        self.next_row()

    def refused(self, path: Path) -> UnreadableError:
        """Build the error for an unquoted value that starts with a character that YAML reserves, such as `!`."""
        row = self.row
        at = self.at
        sign = row[at]
        word = row[at:].split()[0]
        # `&` and `*` need a name after them, so that a value such as `*.py` is not taken for an alias.
        if sign in _PROPERTIES and (sign == "!" or _NAME.fullmatch(word, 1)):
            code, what = _PROPERTIES[sign]
            where = ""
            if word.startswith("!!"):  # a standard tag, which the message shows in full
                word = word.replace("!!", "tag:yaml.org,2002:", 1)
                hint = "remove the tag"
            elif sign == "!":
                hint = "put the value in quotes, or remove the tag"
            else:  # an anchor or an alias, which other places allow
                where = " here"
                hint = "write the value literally"
            return UnreadableError(code, f"{what} ('{word}') are not supported{where}", hint, self.place(path))
        if sign == "-":
            message = "a list must start on the line below its key"
            return self.fault(message, "write each '- …' on its own line, or [a, b]", path)
        return self.fault(f"an unquoted value cannot start with '{sign}'", "quote the value", path)

    def colon(self, path: Path, at: int) -> UnreadableError:
        """Build the error for a `: ` inside a scalar, which would turn the text before it into a key."""
        hint = "check the indentation of this line, or quote a value that contains ': '"
        if len(self.rows) == 1:
            hint = "the input is one line: curl -d drops line breaks, so use --data-binary; or quote a value with ': '"
        message = "unexpected ':': it would start a new key inside a value"
        return self.fault(message, hint, path.parent or path, at=at)


def _folded(parts: list[str], *, has_escapes: bool) -> str:
    """Fold the lines of a quoted scalar: a line break becomes a space, and each blank line becomes a newline.

    Blanks around a line break are dropped. With `has_escapes`, a backslash at the end of a line joins it to the next
    without a space, and an escaped blank at its end is kept.
    """
    pieces: list[str] = []
    blank_lines = 0
    separator = ""  # joins the previous line to the next one, unless blank lines are between them
    for number, part in enumerate(parts):
        is_first = number == 0
        is_last = number == len(parts) - 1
        text = part if is_first else part.lstrip(" \t")
        is_break_escaped = False
        if not is_last:
            text, is_break_escaped = _without_line_end(text, has_escapes=has_escapes)
        is_blank = not text and not is_break_escaped
        if is_blank and not (is_first or is_last):
            blank_lines += 1
            continue
        pieces += ("\n" * blank_lines if blank_lines else separator, text)
        blank_lines = 0
        separator = "" if is_break_escaped else " "
    return "".join(pieces)


def _without_line_end(line: str, *, has_escapes: bool) -> tuple[str, bool]:
    """Return a line of a quoted scalar without its trailing blanks, and whether a backslash escapes its line break."""
    stripped = line.rstrip(" \t")
    backslashes = len(stripped) - len(stripped.rstrip("\\"))
    if not has_escapes or backslashes % 2 == 0:  # an even number of backslashes escape only each other
        return stripped, False
    if stripped == line:  # the last backslash escapes the line break
        return line[:-1], True
    return line[: len(stripped) + 1], False  # it escapes the blank that follows it, which is kept


def _folded_block(lines: list[str]) -> str:
    """Join the lines of a YAML `>` block into one string, with spaces in place of single line breaks.

    Lines that start with whitespace are not joined with others.
    """
    pieces: list[str] = []
    breaks = 0
    was_indented = True
    for line in lines:
        if not line:
            breaks += 1
            continue
        is_indented = line[0] in " \t"
        if pieces and (is_indented or was_indented):
            breaks += 1  # the line break before or after an indented line is kept
        separator = " " if pieces else ""
        pieces += ("\n" * breaks if breaks else separator, line)
        breaks = 0
        was_indented = is_indented
    return "".join(pieces)

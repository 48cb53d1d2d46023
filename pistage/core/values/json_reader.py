"""A lenient JSON parser that builds a tree of nodes with their source positions.

It also accepts unambiguous extensions: comments, trailing commas, and whitespace characters that JSON does not allow.
"""

from __future__ import annotations

import re
from json.decoder import JSONDecodeError, scanstring  # type: ignore[attr-defined]  # typeshed leaves it out
from typing import Final

from pistage.core.values.nodes import (
    DocumentBounds,
    ListNode,
    MapNode,
    Node,
    Path,
    ScalarNode,
    SourcePosition,
    UnreadableError,
)
from pistage.core.values.scalars import ScalarKind, kind_of
from pistage.core.values.text import INVISIBLE, TYPOGRAPHIC_QUOTES, describe_character

#: Any amount of whitespace, `// …` comments and `/* … */` comments. It never backtracks.
_GAP: Final = re.compile(rf"(?>(?:[ \t\n\r{INVISIBLE}]++|//[^\n]*+|/\*(?>(?:[^*]|\*(?!/))*)\*/)*)")
#: A `{` that is followed by a quoted key or by `}`. This tells JSON from YAML such as `{name: a}`.
_START: Final = re.compile(_GAP.pattern + r"""\{(?>(?:[ \t\n\r]|//[^\n]*+)*)["}]""")
_WORD: Final = re.compile(r"-?[A-Za-z0-9_.+-]+")
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_WORDS: Final = {"true": ScalarKind.BOOLEAN, "false": ScalarKind.BOOLEAN, "null": ScalarKind.NULL}
_HINT: Final = "put strings and keys in double quotes, and a ',' between two values"


def looks_like_json(text: str) -> bool:
    """Return whether `text` starts like a JSON object."""
    return _START.match(text) is not None


def read_json(text: str) -> Node:
    """Parse a JSON document. Raise `UnreadableError` with the position and the expected token if it is invalid."""
    return _Reader(text).read()


class _Reader:
    """A recursive descent parser. A `path` argument locates a value in the document, as in `tasks.build.steps[0]`."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0  # the offset of the next character
        self._bounds = DocumentBounds()  # its methods raise an error for too many nodes, deep nesting and bad keys
        # `_place` converts offsets to lines and columns. It remembers how far it has counted:
        self._seen = 0  # the offset that it converted last
        self._line = 1  # the line number of that offset
        self._line_start = 0  # the offset at which that line starts

    def read(self) -> Node:
        node = self._value(Path(), 0)
        if self._next():
            raise self._unexpected("the end of the document", Path())
        return node

    def _value(self, path: Path, depth: int) -> Node:
        char = self._next()
        place = self._place(path)
        self._bounds.node(place.line, place.column)
        if char == "{":
            return self._mapping(place, depth)
        if char == "[":
            return self._list(place, depth)
        if char == '"':
            return ScalarNode(text=self._string(path), line=place.line, column=place.column, path=path)
        return self._unquoted_scalar(place, char)

    def _unquoted_scalar(self, place: SourcePosition, char: str) -> ScalarNode:
        """Read a number, `true`, `false` or `null`. `char` is the character at the current position."""
        path = place.path
        found = _WORD.match(self._text, self._at)
        word = found[0] if found else ""
        kind = kind_of(word) if _NUMBER.fullmatch(word) else _WORDS.get(word)
        if kind is None:
            fault = self._unexpected("a value", path)
            if char in (",", "}", "]"):
                # With the code "bad-json", the caller would fall back to YAML, which reads a missing value as null.
                fault.code = "no-value"
            raise fault
        self._at += len(word)
        return ScalarNode(text=word, kind=kind, line=place.line, column=place.column, path=path)

    def _mapping(self, place: SourcePosition, depth: int) -> MapNode:
        self._bounds.depth(depth, place)
        path = place.path
        node = MapNode(line=place.line, column=place.column, path=path, entries={}, keys={})
        self._at += 1
        while (char := self._next()) != "}":
            if char != '"':
                raise self._unexpected("a key in double quotes", path)
            key_place = self._place(path)
            self._bounds.node(key_place.line, key_place.column)
            text = self._string(path)
            key = ScalarNode(text=text, line=key_place.line, column=key_place.column, path=path / text)
            self._bounds.key(key, node.keys)  # this also adds the key to `node.keys`
            if self._next() != ":":
                raise self._unexpected("':' after the key", key.path)
            self._at += 1
            node.entries[text] = self._value(key.path, depth + 1)
            self._separator("}", path)
        self._at += 1
        return node

    def _list(self, place: SourcePosition, depth: int) -> ListNode:
        self._bounds.depth(depth, place)
        items: list[Node] = []
        self._at += 1
        while self._next() != "]":
            items.append(self._value(place.path / len(items), depth + 1))
            self._separator("]", place.path / len(items))
        self._at += 1
        return ListNode(line=place.line, column=place.column, path=place.path, items=tuple(items))

    def _separator(self, closer: str, path: Path) -> None:
        char = self._next()
        if char == ",":
            self._at += 1
        elif char != closer:
            raise self._unexpected(f"',' or '{closer}'", path)

    def _string(self, path: Path) -> str:
        begun = self._at
        try:
            # Start after the opening quote. True selects strict mode, which rejects control characters.
            text, self._at = scanstring(self._text, begun + 1, True)
        except JSONDecodeError as error:
            self._at = error.pos
            raise self._unexpected("a double-quoted string that ends on the same line", path) from None
        if not text.isascii() or "\0" in text:
            self._bounds.characters(text, self._place(path, begun))
        return str(text)

    def _next(self) -> str:
        """Skip whitespace and comments. Return the next character without consuming it, or "" at the end."""
        found = _GAP.match(self._text, self._at)
        self._at = self._at if found is None else found.end()
        return self._text[self._at : self._at + 1]

    def _place(self, path: Path, at: int | None = None) -> SourcePosition:
        """Return the 1-based line and column of an offset. Counting resumes from the last call, for speed."""
        at = self._at if at is None else at
        if at < self._seen:  # an earlier offset: count again from the start
            self._seen = 0
            self._line = 1
            self._line_start = 0
        newline = self._text.rfind("\n", self._seen, at)
        if newline >= 0:
            self._line += self._text.count("\n", self._seen, at)
            self._line_start = newline + 1
        self._seen = at
        return SourcePosition(line=self._line, column=at - self._line_start + 1, path=path)

    def _unexpected(self, expected: str, path: Path) -> UnreadableError:
        self._at = min(self._at, len(self._text))
        char = self._text[self._at : self._at + 1]  # quote only one character, since a password may follow
        code = "bad-json"
        hint = _HINT
        if char in TYPOGRAPHIC_QUOTES:
            code = "office-quotes"  # not "bad-json", because the YAML fallback would accept these quotes as text
            actual = f"{char} (U+{ord(char):04X}), a typographic quote"
            hint = 'replace it with "'
        elif char == "\\":
            actual = "a '\\' that starts no valid escape"
            hint = "write '\\\\' for each '\\', for example in a Windows path"
        elif char and not char.isprintable():
            actual = "the end of the line" if char == "\n" else describe_character(char)
        else:
            actual = f"'{char}'" if char else "the end"
        place = self._place(path)
        return UnreadableError(code, f"not valid JSON: expected {expected}, got {actual}", hint, place)

"""Extracts the fields that a webhook uses from a large JSON payload, without decoding the other fields.

Decoding all of a 25 MB payload in Python would take ten times that much memory, and block the event loop for a second.

For example, pruning `{"a": [1, 2, 3], "b": 4}` to the path `a[1]` gives `{"a":[null,2]}`. Unneeded items before a
needed one become null, so that indexes stay valid.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Final

from pistage.core import limits
from pistage.core.triggers.expressions import Path

# The patterns use possessive quantifiers (`*+`, `++`) and atomic groups (`(?>…)`), so that they never backtrack.
_GAP: Final = re.compile(rb"[ \t\n\r]*+")
_TEXT: Final = rb'"(?>(?:[^"\\]++|\\.)*)"'  # a JSON string
_STRING: Final = re.compile(_TEXT, re.DOTALL)
_KEY: Final = re.compile(rb"(%b)[ \t\n\r]*+:[ \t\n\r]*+" % _TEXT, re.DOTALL)
_WORD: Final = re.compile(rb"[-+.0-9A-Za-z]++")  # a number, true, false or null
_PLAIN: Final = rb'[^"\[\]{}]++|' + _TEXT  # text without brackets, or a whole string
#: Matches everything up to the next bracket, skipping strings and any objects or arrays that contain no nested ones.
#: In `1, "]", [2], [[3]]`, it matches `1, "]", [2], `. Skipping flat objects and arrays here saves turns of a loop.
_BETWEEN: Final = re.compile(rb"(?>(?:%b|[\[{](?>(?:%b)*)[\]}])*)" % (_PLAIN, _PLAIN), re.DOTALL)
_ALL: Final = -1  # marks the end of a path: the whole value is needed

#: The needed paths, merged. The paths `a[1]` and `b` give {"a": {1: {_ALL: {}}}, "b": {_ALL: {}}}.
Tree = dict[str | int, "Tree"]


class RepeatedKeyError(ValueError):
    """Raised if a webhook's JSON payload has a duplicate key on the path to a value that the webhook uses.

    The exception's argument is that key.
    """


def prune(payload: bytes, paths: Iterable[Path]) -> bytes:
    """Return the JSON payload with only the object members and array items that are on one of `paths`.

    Raise `ValueError` for invalid JSON, although the skipped parts are not fully validated.
    """
    tree: Tree = {}
    for path in paths:
        below = tree
        for part in path:
            below = below.setdefault(part, {})
        below[_ALL] = {}
    pruner = _Pruner(payload)
    kept = pruner.value(tree)
    if pruner.next():
        raise ValueError("unexpected data after the value")
    return kept


class _Pruner:
    """A cursor that moves through JSON text once, and copies the needed parts. `_at` is the offset of the next byte."""

    def __init__(self, text: bytes) -> None:
        self._text = text
        self._at = 0

    def value(self, tree: Tree) -> bytes:
        """Read the next JSON value of a webhook payload, and return a copy without the fields that are not needed.

        `tree` holds the paths of the needed fields. The copy is JSON text.
        """
        start = self.next()
        needs_whole_value = _ALL in tree
        if not needs_whole_value:
            if start == b"{":
                return self._mapping(tree)
            if start == b"[":
                return self._list(tree)
        begun = self._at
        self._skip_value()
        return self._text[begun : self._at]

    def next(self) -> bytes:
        """Skip whitespace and return the next character without consuming it, or b"" at the end."""
        self._take(_GAP)
        return self._text[self._at : self._at + 1]

    def _mapping(self, tree: Tree) -> bytes:
        kept: dict[str, bytes] = {}
        self._at += 1  # the opening brace
        while self.next() != b"}":
            quoted_key = self._take(_KEY)[1]
            has_escapes = b"\\" in quoted_key
            name = json.loads(quoted_key) if has_escapes else quoted_key[1:-1].decode("utf-8", "replace")
            if name in kept:
                raise RepeatedKeyError(name)
            if name in tree:
                kept[name] = self.value(tree[name])
            else:
                self._skip_value()
            self._separate(b"}")
        self._at += 1  # the closing brace
        members = (b'"%b":%b' % (name.encode(), value) for name, value in kept.items())
        return b"{" + b",".join(members) + b"}"

    def _list(self, tree: Tree) -> bytes:
        kept: list[bytes] = []
        length_needed = max((part + 1 for part in tree if isinstance(part, int)), default=0)
        self._at += 1  # the opening bracket
        while self.next() != b"]":
            index = len(kept)
            if index >= length_needed:
                self._skip_to_end()  # this also consumes the closing bracket
                break
            if index in tree:
                kept.append(self.value(tree[index]))
            else:
                self._skip_value()
                kept.append(b"null")
            self._separate(b"]")
        else:  # the loop reached the closing bracket without a `break`
            self._at += 1
        return b"[" + b",".join(kept) + b"]"

    def _skip_value(self) -> None:
        """Skip the value at the current position."""
        start = self._text[self._at : self._at + 1]
        if start in (b"{", b"["):
            self._at += 1
            self._skip_to_end()
        else:
            self._take(_STRING if start == b'"' else _WORD)

    def _skip_to_end(self) -> None:
        """Skip the rest of the current object or array."""
        depth = 1
        while depth:
            self._take(_BETWEEN)
            bracket = self._text[self._at : self._at + 1]
            if not bracket or bracket == b'"':  # `_BETWEEN` stops at a quote only if the string never ends
                raise ValueError("unexpected end of data")
            depth += 1 if bracket in b"{[" else -1
            self._at += 1
            if depth > limits.JSON_DEPTH_MAX:
                raise ValueError("nested too deeply")

    def _separate(self, closer: bytes) -> None:
        """Consume the comma after an item. If the closing bracket `closer` follows instead, leave it in place."""
        if (char := self.next()) == b",":
            self._at += 1
        elif char != closer:
            raise ValueError("two values without a comma")

    def _take(self, pattern: re.Pattern[bytes]) -> re.Match[bytes]:
        found = pattern.match(self._text, self._at)
        if found is None:
            raise ValueError("unexpected character")
        self._at = found.end()
        return found

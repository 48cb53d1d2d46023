"""A document as a tree of nodes with line, column and path, and the bounds that every document must keep."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from pistage.core import limits
from pistage.core.values.scalars import ScalarKind
from pistage.core.values.text import UNSEEN, describe_character
from pistage.value import Frozen, Mutable, field, replace


class Path(Frozen, kw_only=False):
    """A place in a document, as a chain of parts to the root. It is cheap to make; the text is made on demand."""

    parent: Path | None = None
    part: str | int = ""

    def __truediv__(self, part: str | int) -> Path:
        return Path(self, part)

    def __str__(self) -> str:
        parts: list[str | int] = []
        path: Path = self
        while path.parent is not None:
            parts.append(path.part)
            path = path.parent
        return "".join(_spelled(part) for part in reversed(parts)).removeprefix(".")


def _spelled(part: str | int) -> str:
    if isinstance(part, int):
        return f"[{part}]"
    if re.fullmatch(r"[\w-]+", part):
        return f".{shortened(part)}"
    return f'["{shortened(part)}"]'


def shortened(text: str, chars_max: int = 60) -> str:
    """`text` on one line of at most `chars_max` characters, for a message."""
    line = " ".join(text[: 4 * chars_max].split())
    return line if len(line) <= chars_max else line[: chars_max - 1] + "…"


def describe_text(text: str) -> str:
    """A text in words for a message, with a note of blanks around it and of invisible characters in it."""
    if not text:
        return "an empty string"
    shown = f"the string '{shortened(text, 40)}'"
    if not text.isascii() and (found := next((char for char in text if char in UNSEEN), "")):
        return f"{shown} with {describe_character(found)} in it"
    if text == text.strip():
        return shown
    return f"{shown} with a space {'after' if text == text.lstrip() else 'before'} it"


class SourcePosition(Frozen, eq=False):
    """A position in a document: line and column, from 1, and the path."""

    line: int = 1
    column: int = 1
    path: Path = field(default_factory=Path)


#: Of what was given beside the document, such as `--with NAME=VALUE`.
NOT_IN_THE_DOCUMENT: Final = SourcePosition(line=0, column=0)


class ScalarNode(SourcePosition):
    """A scalar: `text` is always as written, whatever it means. `is_unknown`: its template lacks a parameter.

    Without quotes in YAML, `rows` are the lines that were joined, if there are several; `has_comment`: one ended it.
    `is_skipped`: it was rendered for something that does not run, so nothing is wrong with whatever it became.
    """

    text: str
    kind: ScalarKind = ScalarKind.TEXT
    is_unknown: bool = False
    is_skipped: bool = False
    rows: tuple[str, ...] = ()
    has_comment: bool = False


class ListNode(SourcePosition):
    """A sequence."""

    items: tuple[Node, ...]


class MapNode(SourcePosition):
    """A mapping in the order of the document; `keys` has the position of each key."""

    entries: dict[str, Node]
    keys: dict[str, ScalarNode]

    def get(self, key: str) -> Node | None:
        """The value of `key`; None if it is absent or null, which means the same everywhere."""
        node = self.entries.get(key)
        return None if node is None or is_null(node) else node

    def without(self, *keys: str) -> MapNode:
        """The mapping without `keys`."""
        return replace(self, entries={key: node for key, node in self.entries.items() if key not in keys})


Node = ScalarNode | ListNode | MapNode


def is_null(node: Node) -> bool:
    """Whether the node is a null."""
    return isinstance(node, ScalarNode) and node.kind is ScalarKind.NULL


def is_true(node: ScalarNode) -> bool:
    """The value of a boolean scalar."""
    return node.text.lower() == "true"


def below(root: Node) -> Iterator[Node]:
    """`root` and every node under it, in the order of the document."""
    pending: list[Node] = [root]
    while pending:
        node = pending.pop()
        yield node
        match node:
            case MapNode():
                pending += reversed(node.entries.values())
            case ListNode():
                pending += reversed(node.items)


def text_values(node: Node) -> Any:
    """The value of a node with scalars as written, but booleans in lower case and null as None."""
    match node:
        case ListNode():
            return [text_values(item) for item in node.items]
        case MapNode():
            return {key: text_values(item) for key, item in node.entries.items()}
        case ScalarNode(kind=ScalarKind.NULL):
            return None
        case ScalarNode(kind=ScalarKind.BOOLEAN):
            return node.text.lower()
        case _:
            return node.text


class UnreadableError(Exception):
    """The text cannot be read at all. The attributes become its only finding."""

    def __init__(self, code: str, message: str, hint: str | None, at: SourcePosition) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.hint = hint
        self.at = at


class DocumentBounds(Mutable, kw_only=False):
    """Limits for every document, in YAML and JSON alike, which readers check as they read.

    Readers are recursive: the limit on depth keeps them from exhausting the stack.
    """

    count: int = 0
    may_merge: bool = False  # `<<` is a key of YAML alone
    faults: list[UnreadableError] | None = None  # if it is a list, reading goes on where it can

    def refuse(self, fault: UnreadableError) -> None:
        """Raise a fault after which the rest could be read, or add it to `faults`."""
        if self.faults is None:
            raise fault
        self.faults.append(fault)

    def node(self, line: int, column: int) -> None:
        """Count a key or value."""
        self.count += 1
        if self.count > limits.DOCUMENT_NODES_MAX:
            raise UnreadableError(
                "too-many-nodes",
                f"the document holds more than {limits.DOCUMENT_NODES_MAX} keys and values",
                "take it apart into actions",
                SourcePosition(line=line, column=column),
            )

    def depth(self, depth: int, place: SourcePosition) -> None:
        """Check a mapping or a list inside `depth` others."""
        if depth >= limits.DOCUMENT_DEPTH_MAX:
            message = f"the document is nested deeper than {limits.DOCUMENT_DEPTH_MAX} levels"
            raise UnreadableError("too-deep", message, "take it apart into actions", place)

    def key(self, key: ScalarNode, keys: dict[str, ScalarNode]) -> None:
        """Check a key, and add it to the `keys` of its mapping."""
        if key.text in keys:
            message = f"the key '{shortened(key.text)}' is there twice: first on line {keys[key.text].line}"
            self.refuse(UnreadableError("repeated-key", message, "keep one of them", key))
        if key.text == "<<" and not self.may_merge:
            raise UnreadableError("merge-key", "merge keys ('<<') are for YAML", "write the keys out", key)
        if not key.text:
            raise UnreadableError("bad-key", "a key is empty", "write a key before the ':'", key)
        keys[key.text] = key

    def no_key(self, place: SourcePosition) -> UnreadableError:
        """The error for a mapping or a list in place of a key."""
        message, hint = "a key must be a text, not a mapping or a list", "quote the key if it is meant as text"
        return UnreadableError("bad-key", message, hint, place)

    def characters(self, text: str, at: SourcePosition) -> None:
        """Refuse characters that no command or file can hold; an escape may have made them."""
        found = _FORBIDDEN.search(text)
        if found:
            message = f"a text holds the character U+{ord(found[0]):04X}, which no command or file can hold"
            raise UnreadableError("bad-character", message, "take the escape out", at)


_FORBIDDEN = re.compile("[\x00\ud800-\udfff]")

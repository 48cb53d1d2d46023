"""The node tree of a parsed YAML or JSON document, with source positions, and the size limits for every document."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from pistage.core import limits
from pistage.core.values.scalars import ScalarKind
from pistage.core.values.text import INVISIBLE, describe_character
from pistage.value import Frozen, Mutable, field, replace


class Path(Frozen, kw_only=False):
    """The path of a node in a document, such as `tasks.build.steps[0]`, stored as a linked list up to the root.

    A path is cheap to create, because its string form is built only on demand.
    """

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
    """Collapse `text` to one line of at most `chars_max` characters, for use in a message."""
    start = text[: 4 * chars_max]  # bounds the work for a long text, with a margin for whitespace that collapses
    line = " ".join(start.split())
    return line if len(line) <= chars_max else line[: chars_max - 1] + "…"


def describe_text(text: str) -> str:
    """Describe a string for a message, pointing out surrounding spaces and invisible characters."""
    if not text:
        return "an empty string"
    shown = f"the string '{shortened(text, 40)}'"
    if not text.isascii():
        for char in text:
            if char in INVISIBLE:
                return f"{shown} with {describe_character(char)} in it"
    if text == text.strip():
        return shown
    starts_with_space = text != text.lstrip()
    return f"{shown} with a space {'before' if starts_with_space else 'after'} it"


class SourcePosition(Frozen, eq=False):
    """A position in a YAML or JSON document: its 1-based line and column, and its path."""

    line: int = 1
    column: int = 1
    path: Path = field(default_factory=Path)


#: The position of values that come from outside the document, such as `--with NAME=VALUE`.
NOT_IN_THE_DOCUMENT: Final = SourcePosition(line=0, column=0)


class ScalarNode(SourcePosition):
    """A single value in a parsed YAML or JSON document, such as a string or number.

    - `text`: the original spelling, whatever the value's type.
    - `is_unknown`: the value comes from a template that could not be rendered because a parameter is missing.
    - `is_skipped`: the value belongs to a step or task that does not run, and is therefore not validated.
    - `rows`: the separate lines of an unquoted YAML value that spans several lines.
    - `has_comment`: an unquoted YAML value was ended by a comment.
    """

    text: str
    kind: ScalarKind = ScalarKind.TEXT
    is_unknown: bool = False
    is_skipped: bool = False
    rows: tuple[str, ...] = ()
    has_comment: bool = False


class ListNode(SourcePosition):
    """A node for a YAML sequence or JSON array."""

    items: tuple[Node, ...]


class MapNode(SourcePosition):
    """A mapping node, with its entries in document order. `keys` holds the source position of each key."""

    entries: dict[str, Node]
    keys: dict[str, ScalarNode]

    def get(self, key: str) -> Node | None:
        """Return the value of `key`, or None if it is absent or null. Pistage treats the two alike everywhere."""
        node = self.entries.get(key)
        return None if node is None or is_null(node) else node

    def without(self, *keys: str) -> MapNode:
        """Return a copy of the mapping without `keys`."""
        return replace(self, entries={key: node for key, node in self.entries.items() if key not in keys})


Node = ScalarNode | ListNode | MapNode


def is_null(node: Node) -> bool:
    """Return whether `node` is a null scalar."""
    return isinstance(node, ScalarNode) and node.kind is ScalarKind.NULL


def is_true(node: ScalarNode) -> bool:
    """Return the value of a boolean scalar."""
    return node.text.lower() == "true"


def walk_nodes(root: Node) -> Iterator[Node]:
    """Yield `root` and all its descendants in document order."""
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
    """Convert a node to dicts, lists and strings.

    Scalars keep their spelling, except that booleans are lowercased and null becomes None.
    """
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
    """Raised if a YAML or JSON document cannot be parsed at all.

    The error has a code, a message, a hint and a source position. No other problem of the document is reported to the
    user.
    """

    def __init__(self, code: str, message: str, hint: str | None, at: SourcePosition) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.hint = hint
        self.at = at


class DocumentBounds(Mutable, kw_only=False):
    """Enforces the size and depth limits of a document while it is parsed, for both YAML and JSON.

    The parsers are recursive, so the depth limit keeps them from exhausting the stack.
    """

    count: int = 0
    may_merge: bool = False  # `<<` merge keys are allowed, which is only true for YAML
    merges_in_order: bool = False  # a `<<` overrides the keys above it and may be repeated, as in Ruby's parser
    faults: list[UnreadableError] | None = None  # if set, recoverable errors are collected here and parsing continues

    def refuse(self, fault: UnreadableError) -> None:
        """Report `fault`, a recoverable error in the YAML or JSON document that is being parsed.

        If the parser is collecting errors in the list `faults`, append the error so that parsing continues. Otherwise
        raise the error.
        """
        if self.faults is None:
            raise fault
        self.faults.append(fault)

    def node(self, line: int, column: int) -> None:
        """Count one key or value, and raise `UnreadableError` if the document has too many."""
        self.count += 1
        if self.count > limits.DOCUMENT_NODES_MAX:
            raise UnreadableError(
                "too-many-nodes",
                f"the document has more than {limits.DOCUMENT_NODES_MAX} keys and values",
                "split it into actions",
                SourcePosition(line=line, column=column),
            )

    def depth(self, depth: int, place: SourcePosition) -> None:
        """Raise `UnreadableError` if a mapping or list at nesting level `depth` is too deep."""
        if depth >= limits.DOCUMENT_DEPTH_MAX:
            message = f"the document is nested deeper than {limits.DOCUMENT_DEPTH_MAX} levels"
            raise UnreadableError("too-deep", message, "split it into actions", place)

    def key(self, key: ScalarNode, keys: dict[str, ScalarNode]) -> None:
        """Reject a duplicate, empty or unsupported key. Otherwise add it to the `keys` of its mapping."""
        if key.text in keys:
            message = f"the key '{shortened(key.text)}' appears twice: first on line {keys[key.text].line}"
            self.refuse(UnreadableError("repeated-key", message, "keep one of them", key))
        if key.text == "<<" and not self.may_merge:
            raise UnreadableError("merge-key", "merge keys ('<<') are only allowed in YAML", "write the keys out", key)
        if not key.text:
            raise UnreadableError("bad-key", "a key is empty", "write a key before the ':'", key)
        keys[key.text] = key

    def no_key(self, place: SourcePosition) -> UnreadableError:
        """Build the error for a mapping or list that is used as a key."""
        message = "a key must be a string, not a mapping or a list"
        hint = "quote the key if it is meant as a string"
        return UnreadableError("bad-key", message, hint, place)

    def characters(self, text: str, at: SourcePosition) -> None:
        """Raise `UnreadableError` if a string contains a NUL or surrogate character.

        YAML and JSON escapes can produce these characters, but no command or file can contain them.
        """
        found = _FORBIDDEN.search(text)
        if found:
            message = (
                f"a string contains the character U+{ord(found[0]):04X}, which is not allowed in commands or files"
            )
            raise UnreadableError("bad-character", message, "remove the escape", at)


_FORBIDDEN = re.compile("[\x00\ud800-\udfff]")

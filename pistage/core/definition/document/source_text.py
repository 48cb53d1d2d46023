"""The text of a document with its tree, for checks that depend on how something is written."""

from __future__ import annotations

import re
from collections import Counter
from functools import cached_property

from pistage.core.values.nodes import MapNode, Node, ScalarNode, below
from pistage.core.values.text import with_newlines


class SourceText:
    """A document as it was written. Everything is computed on demand, because most documents need none of it."""

    def __init__(self, text: str, root: MapNode) -> None:
        self._text, self._root = text, root

    @cached_property
    def references(self) -> frozenset[str]:
        """The names that the document uses as `.name` or `$name`, in lower case."""
        pattern = r"(?:\.|\$\{?(?:PISTAGE_(?:[A-Z]+_)?)?)(\w+)"
        return frozenset(name.lower() for name in re.findall(pattern, self._text))

    def is_quoted(self, node: ScalarNode) -> bool:
        """Check whether a key or value is written in quotes."""
        return self._first_character(node) in {"'", '"'}

    def is_block(self, node: ScalarNode) -> bool:
        """Check whether a value is a block scalar."""
        return self._first_character(node) in {"|", ">"}

    def count_uses(self, node: Node) -> int:
        """Count how often a key or value occurs in the tree: once, and once more for each alias."""
        return self._uses[type(node), node.line, node.column]

    def _first_character(self, node: Node) -> str:
        return "".join(self._lines[node.line - 1 : node.line])[node.column - 1 : node.column]

    @cached_property
    def _lines(self) -> list[str]:
        return with_newlines(self._text.removeprefix("\ufeff")).split("\n")

    @cached_property
    def _uses(self) -> Counter[tuple[type, int, int]]:
        nodes = list(below(self._root))
        nodes += [key for node in nodes if isinstance(node, MapNode) for key in node.keys.values()]
        return Counter((type(node), node.line, node.column) for node in nodes)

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
        pattern = r"(?:(?<![\w/])\.(?:matrix\.)?|\$\{?(?:PISTAGE_(?:[A-Z]+_)?)?)(\w+)"
        return frozenset(name.lower() for name in re.findall(pattern, self._text))

    @cached_property
    def task_names(self) -> frozenset[str]:
        """The names of the tasks of a pipeline file."""
        tasks = self._root.get("tasks") or self._root.get("uses")
        return frozenset(tasks.entries if isinstance(tasks, MapNode) else ())

    def starts_line(self, key: ScalarNode) -> bool:
        """Check whether a key is the first word of its line, and is not in quotes."""
        return self._line_of(key).lstrip(" ").startswith(key.text)

    def is_block(self, node: ScalarNode) -> bool:
        """Check whether a value is a block scalar."""
        return self._line_of(node).startswith(("|", ">"), node.column - 1)

    def count_uses(self, node: Node) -> int:
        """Count how often a key or value occurs in the tree: once, and once more for each alias."""
        return self._uses[type(node), node.line, node.column]

    def _line_of(self, node: Node) -> str:
        return "".join(self._lines[node.line - 1 : node.line])

    @cached_property
    def _lines(self) -> list[str]:
        return with_newlines(self._text.removeprefix("\ufeff")).split("\n")

    @cached_property
    def _uses(self) -> Counter[tuple[type, int, int]]:
        nodes = list(below(self._root))
        nodes += [key for node in nodes if isinstance(node, MapNode) for key in node.keys.values()]
        return Counter((type(node), node.line, node.column) for node in nodes)

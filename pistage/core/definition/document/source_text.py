"""Access to the raw source of a pipeline file, for checks that depend on layout, quoting or YAML aliases."""

from __future__ import annotations

import re
from collections import Counter
from functools import cached_property

from pistage.core.values.nodes import MapNode, Node, ScalarNode, walk_nodes
from pistage.core.values.text import with_newlines


class SourceText:
    """The source of a pipeline file with its parsed tree. Properties are lazy, because most files need none of them."""

    def __init__(self, text: str, root: MapNode) -> None:
        self._text = text
        self._root = root

    @cached_property
    def references(self) -> frozenset[str]:
        """Return the lowercase names of the parameters and variables that the file's source appears to use, as in
        `.name` or `$name`.
        """
        # Captures `name` in `.name` and `.matrix.name`, unless the dot continues a word or a path. It also captures
        # `NAME` in `$NAME`, `${NAME}`, `$PISTAGE_NAME` and `$PISTAGE_MATRIX_NAME`.
        pattern = r"(?:(?<![\w/])\.(?:matrix\.)?|\$\{?(?:PISTAGE_(?:[A-Z]+_)?)?)(\w+)"
        return frozenset(name.lower() for name in re.findall(pattern, self._text))

    @cached_property
    def task_names(self) -> frozenset[str]:
        """Return the names of the file's tasks."""
        tasks = self._root.get("tasks") or self._root.get("uses")
        return frozenset(tasks.entries if isinstance(tasks, MapNode) else ())

    def starts_line(self, key: ScalarNode) -> bool:
        """Check whether a key is the first word of its line, and is not in quotes."""
        return self._line_of(key).lstrip(" ").startswith(key.text)

    def is_block(self, node: ScalarNode) -> bool:
        """Check whether a value is a block scalar, which starts with `|` or `>`. A node's column counts from 1."""
        return self._line_of(node).startswith(("|", ">"), node.column - 1)

    def count_uses(self, node: Node) -> int:
        """Count how often `node` occurs in the YAML document: once, plus once for each alias that refers to it."""
        return self._uses[type(node), node.line, node.column]

    def _line_of(self, node: Node) -> str:
        """Return the source line on which `node` starts, or "" if there is no such line."""
        return "".join(self._lines[node.line - 1 : node.line])

    @cached_property
    def _lines(self) -> list[str]:
        return with_newlines(self._text.removeprefix("\ufeff")).split("\n")

    @cached_property
    def _uses(self) -> Counter[tuple[type, int, int]]:
        """Count the nodes and keys by type and position. An alias repeats its anchor's node, with the same position."""
        nodes = list(walk_nodes(self._root))
        nodes += [key for node in nodes if isinstance(node, MapNode) for key in node.keys.values()]
        return Counter((type(node), node.line, node.column) for node in nodes)

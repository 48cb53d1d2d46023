"""YAML anchors (`&name`), aliases (`*name`) and merge keys (`<<`).

An alias shares the node of its anchor, so an error in it is reported once, at the anchor. For the size limits, an alias
counts as if it were expanded, because code that walks the tree visits it once per use. This prevents "billion laughs"
attacks.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core import limits
from pistage.core.values.nodes import (
    DocumentBounds,
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    UnreadableError,
    is_null,
    shortened,
)

MERGE: Final = "<<"
#: An anchor `&name` or an alias `*name`, followed by a blank, `,`, a closing bracket or the end of the line.
NAME: Final = re.compile(r"[&*](?P<name>[\w.-]+)(?=[ \t,\]}]|$)")


class Anchors:
    """The YAML anchors that a document has defined so far, by name."""

    def __init__(self, bounds: DocumentBounds) -> None:
        self._bounds = bounds
        self._nodes: dict[str, Node] = {}
        self._chars = 0

    def add(self, name: str, node: Node) -> None:
        """Define or redefine the anchor `name`. Raise `UnreadableError` if it has no value."""
        # An anchor without a value is usually an unquoted string that starts with &, such as a password.
        if isinstance(node, ScalarNode) and is_null(node) and not node.text:
            raise UnreadableError("anchor", "this anchor ('&') has no value", "quote it if it is a string", node)
        self._nodes[name] = node

    def node(self, name: str, place: SourcePosition, depth: int) -> Node:
        """Return the node that the YAML alias `*name` refers to. `depth` is the nesting level of the alias.

        Raise `UnreadableError` if the anchor is undefined, or if expanding it exceeds the document's limits.
        """
        node = self._nodes.get(name)
        if node is None:
            message = f"the anchor '&{shortened(name)}' is not defined above"
            hint = f"put '*{shortened(name)}' in quotes if it is a string, or write &NAME before the value to repeat"
            raise UnreadableError("alias", message, hint, place)
        self._count(node, place, depth)
        return node

    def _count(self, node: Node, place: SourcePosition, depth: int) -> None:
        self._bounds.node(place.line, place.column)
        match node:
            case ScalarNode():
                self._chars += len(node.text)
                if self._chars > limits.DOCUMENT_BYTES_MAX:
                    message = f"its aliases expand to more than {limits.DOCUMENT_BYTES_MAX} bytes"
                    raise UnreadableError("too-large", message, "split it into actions", place)
            case ListNode():
                self._bounds.depth(depth, place)
                for item in node.items:
                    self._count(item, place, depth + 1)
            case MapNode():
                self._bounds.depth(depth, place)
                for key, item in node.entries.items():
                    self._count(node.keys[key], place, depth + 1)
                    self._count(item, place, depth + 1)


def merge_in_order(entries: dict[str, Node], keys: dict[str, ScalarNode], bounds: DocumentBounds) -> None:
    """Apply a `<<` merge key as soon as it is parsed, as Ruby's parser does, if `bounds.merges_in_order` is set.

    `entries` and `keys` belong to the mapping that is being parsed. The merged values override the keys above the `<<`.
    For example, if `base` is `{a: 2}`, then `{a: 1, <<: *base}` gives `a: 2`. With `merge`, it would give `a: 1`.
    """
    if not bounds.merges_in_order:
        return
    to_merge = entries.get(MERGE)
    if to_merge is None:
        return
    items = to_merge.items if isinstance(to_merge, ListNode) else (to_merge,)
    sources = [one for one in items if isinstance(one, MapNode)]
    if len(sources) != len(items):  # an item is not a mapping, so leave the `<<` for `merge` to report
        return
    del entries[MERGE], keys[MERGE]
    for source in reversed(sources):  # the first source is applied last, so that it wins
        entries.update(source.entries)
        keys.update(source.keys)


def merge(node: MapNode, bounds: DocumentBounds | None = None) -> None:
    """Apply the `<<` merge key of a mapping in place.

    Merged entries come first, so that the mapping's own entries, which take precedence, can refer to them.
    """
    to_merge = node.entries.pop(MERGE, None)
    if to_merge is None:
        return
    at = node.keys.pop(MERGE)
    own_entries = dict(node.entries)
    own_keys = dict(node.keys)
    node.entries.clear()
    node.keys.clear()
    sources = to_merge.items if isinstance(to_merge, ListNode) else (to_merge,)
    for source in sources:
        if not isinstance(source, MapNode):
            hint = "write the items of that list out" if isinstance(to_merge, ListNode) else "write <<: *NAME"
            fault = UnreadableError("merge-key", "'<<' takes a mapping, or a list of them", hint, at)
            if bounds is None:
                raise fault
            bounds.refuse(fault)  # raises, unless errors are being collected
            break
        for key, item in source.entries.items():
            if key not in own_entries and key not in node.entries:
                node.entries[key] = item
                node.keys[key] = source.keys[key]
    node.entries.update(own_entries)
    node.keys.update(own_keys)

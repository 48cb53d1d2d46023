"""Converts parsed documents to plain Python values."""

from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode


def plain(node: Node | None) -> object:
    """Return a tree without its source positions, for comparison."""
    match node:
        case None:
            return None
        case ScalarNode():
            return (node.kind.value, node.text)
        case ListNode():
            return [plain(item) for item in node.items]
        case MapNode():
            return {key: plain(item) for key, item in node.entries.items()}

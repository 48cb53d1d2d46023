"""Finds out from an expression's Jinja syntax tree which values can reach its result, and which are only tested.

In `.git.tag if .release else 'none'`, the value `.git.tag` can reach the result, and `.release` is only tested. A value
is given as a path, such as ("git", "tag").

Jinja2 is imported lazily, because a file without templates does not need it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

lazy from jinja2 import nodes

lazy from pistage.core.definition.templates.expressions import is_path, paths_of

_NUMERIC_FILTERS: Final = frozenset({"length", "count", "int", "float"})  # no text passes through these
_QUOTING_FILTERS: Final = frozenset({"q", "quote"})


def paths_in_result(tree: nodes.Node, *, but_raw: bool = False) -> Iterator[tuple[str, ...]]:
    """Yield each value that can end up in an expression's result. Values that are only compared or tested cannot.

    With `but_raw`, omit the uses that pass through the filter `raw`.
    """
    match tree:
        case nodes.Compare() | nodes.Test() | nodes.Not():
            return
        case nodes.Filter() if tree.name in _NUMERIC_FILTERS or (but_raw and tree.name == "raw"):
            return
        case nodes.CondExpr():
            operands: list[nodes.Node] = [branch for branch in (tree.expr1, tree.expr2) if branch is not None]
        case _ if is_path(tree):
            root_names = {node.name for node in (tree, *tree.find_all(nodes.Name)) if isinstance(node, nodes.Name)}
            yield from paths_of(root_names, tree)
            return
        case nodes.Getitem():  # in `a[b]`, `b` only selects an item
            operands = [tree.node]
        case _:
            operands = list(tree.iter_child_nodes())
    for operand in operands:
        yield from paths_in_result(operand, but_raw=but_raw)


def paths_only_tested(root: str, tree: nodes.Node, *, is_tested: bool) -> Iterator[tuple[str, ...]]:
    """Yield each value below the name `root` that is only tested for truth, as in `.git.pull_request and …`.

    `is_tested` says whether `tree` itself is only tested, like the condition of an `if`.
    """
    if is_path(tree):
        if is_tested:
            yield from paths_of({root}, tree)
        return
    condition = None  # the operand that is only tested: `a` in `a and b`, and in `b if a else c`
    if isinstance(tree, nodes.And):
        condition = tree.left
    elif isinstance(tree, nodes.CondExpr):
        condition = tree.test
    # The operand of `not` is always only tested. Both operands of `and` and `or` are only tested if the result is.
    are_all_tested = isinstance(tree, nodes.Not) or (is_tested and isinstance(tree, nodes.And | nodes.Or))
    for operand in tree.iter_child_nodes():
        yield from paths_only_tested(root, operand, is_tested=are_all_tested or operand is condition)


def is_quoted(tree: nodes.Node) -> bool:
    """Return whether an expression ends in a shell-quoting filter."""
    return isinstance(tree, nodes.Filter) and tree.name in _QUOTING_FILTERS


def has_shell_filter(tree: nodes.Node) -> bool:
    """Return whether an expression uses a filter that says how a shell is to read a value."""
    return any(node.name == "raw" or node.name in _QUOTING_FILTERS for node in _filters_in(tree))


def raw_names(tree: nodes.Node) -> set[str]:
    """Return the names whose values reach an expression's result only through the filter `raw`."""
    marked = {path[0] for node in _filters_in(tree) if node.name == "raw" for path in paths_in_result(node)}
    return marked and marked - {path[0] for path in paths_in_result(tree, but_raw=True)}


def _filters_in(tree: nodes.Node) -> list[nodes.Filter]:
    return [node for node in (tree, *tree.find_all(nodes.Filter)) if isinstance(node, nodes.Filter)]


def unquoted_operands(tree: nodes.Node) -> list[nodes.Node]:
    """Split an expression into the operands that can form its result, and omit those that end in a quoting filter."""
    if isinstance(tree, nodes.CondExpr | nodes.Concat | nodes.And | nodes.Or):
        children = tree.iter_child_nodes(exclude=("test",))
        return [operand for child in children for operand in unquoted_operands(child)]
    return [] if is_quoted(tree) else [tree]

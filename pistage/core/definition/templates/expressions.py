"""Parsing and validation of the template expressions between `{{` and `}}`, using Jinja2's parser.

Jinja2's sandbox protects Python but limits neither time nor memory. Templates are therefore never compiled: constructs
that are not on an allowlist are rejected, and `evaluation` interprets the rest.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from jinja2 import StrictUndefined, TemplateSyntaxError, nodes
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from pistage.core.definition.templates.filters import FILTERS, TESTS
from pistage.core.definition.templates.values import RAW_HINT, Expression, Fuel, TemplateError

_TOKENS_MAX = 200  # more than any readable expression, and safe for the parser's recursion
_NESTING_MAX = 16
_PARSE_FUEL_BYTES = 128  # per character; the budget allows about half a second of parsing
_ENVIRONMENT = ImmutableSandboxedEnvironment(undefined=StrictUndefined, autoescape=False)
#: A string in single or double quotes, in which a backslash escapes the next character.
QUOTED_TEXT = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
# One token: a quoted string, a name or keyword, a number, whitespace, or else `&&`, `||` or any single character.
_TOKEN = re.compile(
    rf"(?P<text>{QUOTED_TEXT})|(?P<word>[^\W\d]\w*)|(?P<number>\d[\w.]*)|(?P<space>\s+)|(?P<sign>&&|\|\||.)", re.DOTALL
)
_ESCAPE = re.compile(r"\\(?![\\'\"nrt])", re.DOTALL)  # a backslash that starts no supported escape
_OPERATORS = frozenset({"not", "and", "or", "if", "else", "in", "is"})
_SIGNS = {"&&": " and ", "||": " or "}
_RESERVED = _OPERATORS | {"true", "false", "none", "True", "False", "None"}
# An expression that is only a dotted name, such as `.git.branch` or `version`.
_NAME = re.compile(r"\s*(?P<dot>\.?)(?P<path>[^\W\d]\w*(?:\.[^\W\d]\w*){0,16})\s*")
_ALLOWED = (
    nodes.Const,
    nodes.Name,
    nodes.Getattr,
    nodes.Getitem,
    nodes.Filter,
    nodes.Test,
    nodes.CondExpr,
    nodes.Compare,
    nodes.Operand,
    nodes.And,
    nodes.Or,
    nodes.Not,
    nodes.Concat,
    nodes.Add,
    nodes.Sub,
    nodes.Neg,
    nodes.Pos,
    nodes.List,
    nodes.Tuple,
)
#: How the message "… not allowed in templates" starts for common constructs that are not in `_ALLOWED`.
_REFUSED: dict[type[nodes.Node], str] = {
    nodes.Call: "calls are",
    nodes.Mul: "'*' is",
    nodes.Pow: "'**' is",
    nodes.Mod: "'%' is",
    nodes.Div: "'/' is",
    nodes.FloorDiv: "'//' is",
    nodes.Slice: "slices are",
    nodes.Dict: "mappings are",
}


def parse_expression(source: str, fuel: Fuel) -> Expression:
    """Parse an expression, with or without Go-style leading dots. Raise TemplateError if it is invalid or forbidden."""
    found = _NAME.fullmatch(source)
    # Without a leading dot, a word such as `true` is a keyword, and not a name.
    if found and (found["dot"] or found["path"] not in _RESERVED):
        return _plain_name(found["path"].split("."))
    fuel.spend(len(source) * _PARSE_FUEL_BYTES)
    jinja_source = _without_dots(source)
    try:
        parser = Parser(_ENVIRONMENT, jinja_source, state="variable")  # start as if after `{{`
        tree = parser.parse_expression()
        if not parser.stream.eos:
            raise TemplateError(f"the template '{source.strip()[:60]}' is not one expression", RAW_HINT)
    except TemplateSyntaxError as error:
        raise TemplateError(f"the template '{source.strip()[:60]}' is invalid: {error.message}", RAW_HINT) from None
    _check_allowed(tree)
    return Expression(tree, _names(tree), _guarded(tree))


def conjuncts_of(expression: Expression) -> Iterator[Expression]:
    """Yield the operands of `a and b and c`, or the whole expression if it has another form."""
    waiting = [expression.tree]
    while waiting:
        tree = waiting.pop()
        if isinstance(tree, nodes.And):
            waiting += (tree.right, tree.left)
        else:
            yield Expression(tree, _names(tree), _guarded(tree))


def paths_of(names: Collection[str], tree: nodes.Node) -> Iterator[tuple[str, ...]]:
    """Yield each reference that an expression makes to one of the parameters in `names`, as a tuple.

    For example, `.a.b['c']` yields ("a", "b", "c").
    """
    waiting = [tree]
    while waiting:
        node = waiting.pop()
        base, keys = _base_and_keys(node)
        if isinstance(base, nodes.Name) and base.name in names:
            yield (base.name, *keys)
        else:
            waiting += node.iter_child_nodes()


def is_path(tree: nodes.Node) -> bool:
    """Return whether an expression is only a reference to a value or a part of one, such as `.a.b[0]`."""
    while isinstance(tree, nodes.Getattr) or (isinstance(tree, nodes.Getitem) and isinstance(tree.arg, nodes.Const)):
        tree = tree.node
    return isinstance(tree, nodes.Name)


def walk(tree: nodes.Node) -> Iterator[nodes.Node]:
    """Yield every node of an expression."""
    pending = [tree]
    while pending:
        node = pending.pop()
        yield node
        pending += node.iter_child_nodes()


def _base_and_keys(tree: nodes.Node) -> tuple[nodes.Node, list[str]]:
    """Split off the constant keys at the end of an expression. `a.b['c']` gives the node of `a`, and ["b", "c"]."""
    # The tree of `a.b.c` is ((a).b).c, so the keys are found from last to first.
    keys: list[str] = []
    base = tree
    while isinstance(base, nodes.Getattr | nodes.Getitem):
        if isinstance(base, nodes.Getattr):
            keys.append(base.attr)
        elif isinstance(base.arg, nodes.Const):
            keys.append(str(base.arg.value))
        else:  # a computed key, as in `a[b]`
            break
        base = base.node
    keys.reverse()
    return base, keys


def _plain_name(parts: list[str]) -> Expression:
    """Parse `.a.b` without Jinja2, which takes twenty times as long. Most templates are of this form."""
    tree: nodes.Expr = nodes.Name(parts[0], "load")
    for part in parts[1:]:
        tree = nodes.Getattr(tree, part, "load")
    return Expression(tree, names=frozenset({parts[0]}), guarded=frozenset())


def _without_dots(source: str) -> str:
    """Convert an expression to Jinja2's syntax, and check its length and nesting.

    Outside strings, operands lose their leading dots (`.a.b` becomes `a.b`), and `&&` and `||` become `and` and `or`. A
    dot that follows an operand selects a field, and stays.
    """
    pieces: list[str] = []
    is_operand_before = False  # whether the previous token ends an operand, as `a`, `1` and `)` do
    depth = 0  # of brackets
    count = 0  # of tokens
    for found in _TOKEN.finditer(source):
        kind = found.lastgroup
        token = found.group()
        if kind == "space":
            pieces.append(token)
            continue
        count += 1
        if token in ("(", "[", "{"):
            depth += 1
        elif token in (")", "]", "}"):
            depth -= 1
        _check_token(kind, token, count, depth, source)
        next_char = source[found.end() : found.end() + 1]
        is_root_dot = token == "." and not is_operand_before and next_char.isidentifier()
        pieces.append("" if is_root_dot else _SIGNS.get(token, token))
        is_operand_before = _ends_operand(kind, token)
    return "".join(pieces)


def _ends_operand(kind: str | None, token: str) -> bool:
    is_name = kind == "word" and token not in _OPERATORS
    return is_name or kind in ("text", "number") or token in (")", "]", "}")


def _check_token(kind: str | None, token: str, count: int, depth: int, source: str) -> None:
    if count > _TOKENS_MAX or depth > _NESTING_MAX:
        raise TemplateError(
            f"the template '{source.strip()[:40]}…' is too long or too deeply nested",
            f"an expression has at most {_TOKENS_MAX} tokens",
        )
    if kind == "number" and len(token) > 64:
        raise TemplateError("a number in a template has more than 64 digits")
    if kind == "sign" and token in "'\"":
        raise TemplateError("a string in a template has no closing quote", "close its quotes")
    if kind == "text" and _ESCAPE.search(token.replace("\\\\", "")):  # an escaped backslash starts no further escape
        raise TemplateError("a string in a template contains an escape other than \\\\ \\' \\\" \\n \\r \\t")


def _check_allowed(tree: nodes.Node) -> None:
    for node in walk(tree):
        if not isinstance(node, _ALLOWED):
            refused = _REFUSED.get(type(node), f"'{type(node).__name__.lower()}' is")
            raise TemplateError(
                f"{refused} not allowed in templates",
                "use a filter, or do it in the step's script",
                "template-not-allowed",
            )
        if isinstance(node, nodes.Filter):
            _check_filter(node)
        if isinstance(node, nodes.Test) and (node.name not in TESTS or node.args or node.kwargs):
            raise TemplateError(
                f"there is no test '{node.name}' in templates",
                f"the tests are {', '.join(sorted(TESTS))}",
                "template-not-allowed",
            )


def _check_filter(node: nodes.Filter) -> None:
    known = {*FILTERS, "default", "d"}  # `d` is Jinja2's short form of `default`
    has_special_arguments = node.dyn_args or node.dyn_kwargs or node.kwargs  # `*args`, `**kwargs` or `name=value`
    if node.name not in known or node.node is None or has_special_arguments:
        raise TemplateError(
            f"there is no filter '{node.name}' in templates" if node.name not in known else f"bad use of '{node.name}'",
            f"the filters are {', '.join(sorted(known))}",
            "template-not-allowed",
        )


def _names(tree: nodes.Node) -> frozenset[str]:
    return frozenset(node.name for node in walk(tree) if isinstance(node, nodes.Name))


def _guarded(tree: nodes.Node) -> frozenset[str]:
    """Return the parameters that an expression uses with the `default` filter or an `is defined` test.

    These are allowed to have no value.
    """
    names: frozenset[str] = frozenset()
    for node in walk(tree):
        is_default = isinstance(node, nodes.Filter) and node.name in ("default", "d")
        is_test = isinstance(node, nodes.Test) and node.name in ("defined", "undefined")
        if isinstance(node, nodes.Filter | nodes.Test) and node.node is not None and (is_default or is_test):
            names |= _names(node.node)
    return names

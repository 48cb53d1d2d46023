"""The parser for GitHub Actions expressions, and GitHub's semantics for their operators and functions.

See https://docs.github.com/en/actions/reference/workflows-and-actions/expressions.
"""

from __future__ import annotations

import json
import math
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from pistage.core.values.nodes import ListNode, MapNode, Node, shortened
from pistage.core.values.scalars import ScalarKind, number_of
from pistage.importers.conversion import NotConvertedError

#: A parsed expression: ("value", VALUE), ("name", PART, …), or a lowercase operator or function name followed by its
#: operands. For example, `github.ref == 'main'` is ("==", ("name", "github", "ref"), ("value", "main")), and `always()`
#: is ("always()",). An index that is not part of a dotted name is ("[", OWNER, KEY).
Tree = tuple[Any, ...]
#: Captures the inside of `${{ … }}`. A `}}` in a string literal does not end it.
EXPRESSIONS: Final = re.compile(r"\$\{\{((?:'[^']*'|[^'}]|\}(?!\})){0,1000})\}\}")
#: A string, a number, a name, an operator or any other character.
_TOKEN: Final = re.compile(r"'(?:[^']|'')*'|-?\d+(?:\.\d+)?|[A-Za-z_][\w-]*|&&|\|\||[=!<>]=|\S", re.ASCII)
#: The binary operators, from the lowest precedence to the highest.
_LEVELS: Final = (("||",), ("&&",), ("==", "!="), ("<", "<=", ">", ">="))
_WORDS: Final = {"true": True, "false": False, "null": None}
#: The token after the last one of an expression.
_END: Final = ""
_TOKENS_MAX: Final = 200
_BRACKETS_MAX: Final = 40


class VerbatimNumber(float):
    """A number that preserves its spelling. GitHub would print the version 3.10 as 3.1, which is never intended."""

    text = ""


def parts_of(text: str) -> list[str | Tree]:
    """Split `text` into literal strings and parsed `${{ }}` expressions."""
    parts: list[str | Tree] = []
    at = 0
    while (start := text.find("${{", at)) >= 0:
        if (found := EXPRESSIONS.match(text, start)) is None:
            raise NotConvertedError(f"the expression {shortened(text[start:])} does not end, or is too long")
        parts += [text[at:start], tree_of(found[1])]
        at = found.end()
    return [part for part in (*parts, text[at:]) if part]


def tree_of(source: str) -> Tree:
    """Parse an expression, given without the surrounding `${{ }}`."""
    tokens = [_END, *reversed(_TOKEN.findall(source))]  # a stack with the next token last
    if len(tokens) > _TOKENS_MAX or source.count("(") + source.count("[") > _BRACKETS_MAX:
        raise NotConvertedError(f"the expression {shortened(source)} is too long")
    try:
        tree = _binary(tokens, 0)
        _expect(tokens, _END)
    except ValueError, IndexError:
        raise NotConvertedError(f"the expression {shortened(source)} cannot be read") from None
    return tree


def has_status_function(source: str) -> bool:
    """Return whether a condition calls a status function. Otherwise GitHub adds `success() &&` to it."""
    return re.search(r"(?i)\b(?:always|cancelled|failure|success)\s*\(", re.sub("'[^']*'", "", source)) is not None


def _binary(tokens: list[str], level: int) -> Tree:
    """Parse an expression whose operators have at least the precedence `level`, an index into `_LEVELS`.

    Like the other parts of the parser, this pops from `tokens`, and raises ValueError or IndexError for a syntax error.
    """
    if level == len(_LEVELS):
        return _operand(tokens)
    tree = _binary(tokens, level + 1)
    while tokens[-1] in _LEVELS[level]:
        tree = (tokens.pop(), tree, _binary(tokens, level + 1))
    return tree


def _operand(tokens: list[str]) -> Tree:
    """Parse an operand with any `!` before it, and any `.NAME` and `[KEY]` after it."""
    token = tokens.pop()
    if token == "!":
        return ("!", _operand(tokens))
    tree = _simple(token, tokens)
    while tokens[-1] in {".", "["}:
        if tokens.pop() == ".":
            key: Tree = ("value", _property_name(tokens.pop()))
        else:
            key = _binary(tokens, 0)
            _expect(tokens, "]")
        tree = _indexed(tree, key)
    return tree


def _property_name(token: str) -> str:
    """Return the name that follows a dot. Any other token counts as the filter `*`, as in `needs.*.result`."""
    found = re.match(r"[\w-]*", token)
    assert found is not None, "the pattern also matches the empty string"
    return found[0] or "*"


def _indexed(owner: Tree, key: Tree) -> Tree:
    """Return the tree for `owner[key]`.

    A literal string extends a dotted name, so `env['CI']` is the same as `env.CI`. A number does so only below `job`,
    as in `job.services.db.ports[5432]`.
    """
    owner_kind, *name_parts = owner
    if owner_kind == "name" and key[0] == "value":
        _, literal = key
        if isinstance(literal, str) or name_parts[0] == "job":
            return (*owner, text_of(literal).lower())
    return ("[", owner, key)


def _simple(token: str, tokens: list[str]) -> Tree:
    """Parse a parenthesized expression, a literal, a name or a function call that starts with `token`."""
    if token == "(":
        tree = _binary(tokens, 0)
        _expect(tokens, ")")
        return tree
    if len(token) > 1 and token[0] == "'":
        return ("value", token[1:-1].replace("''", "'"))
    if not token[0].isalpha():
        return ("value", float(token))
    if tokens[-1] != "(":
        return ("value", _WORDS[token]) if token in _WORDS else ("name", token.lower())
    arguments: list[Tree] = []
    while tokens[-1] != ")":
        _expect(tokens, "," if arguments else "(")  # "(" precedes the first argument, and "," each other
        if tokens[-1] != ")":
            arguments.append(_binary(tokens, 0))
    tokens.pop()
    return (f"{token.lower()}()", *arguments)


def _expect(tokens: list[str], token: str) -> None:
    if tokens.pop() != token:
        raise ValueError(token)


def value_of(node: Node) -> Any:
    """Convert a YAML node of a workflow to the value that it has in GitHub expressions."""
    if isinstance(node, MapNode):
        return {name: value_of(item) for name, item in node.entries.items()}
    if isinstance(node, ListNode):
        return [value_of(item) for item in node.items]
    if node.kind in {ScalarKind.INTEGER, ScalarKind.FLOAT}:
        number = VerbatimNumber(number_of(node.text))
        number.text = node.text
        return number
    if node.kind is ScalarKind.TEXT:
        return node.text
    return _WORDS.get(node.text.lower())  # a Boolean, or None for any spelling of null


def is_true(value: Any) -> bool:
    """Return whether GitHub treats `value` as true.

    Only false, 0, NaN, null and the empty string are false. The string 'false' is true.
    """
    if isinstance(value, list | dict):
        return True
    is_nan = isinstance(value, float) and math.isnan(value)
    return bool(value) and not is_nan


def text_of(value: Any) -> str:
    """Convert a value to a string as GitHub does."""
    if isinstance(value, list | dict):
        raise NotConvertedError("a list or a mapping is used as a string")
    if isinstance(value, float):
        return getattr(value, "text", "") or f"{value:.15g}"  # a `VerbatimNumber` has a `text`
    if value is None:
        return ""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[Any, Any], bool]:
    """Adapt a comparison to GitHub's rules: two strings are compared ignoring case, and all else as numbers."""

    def holds(one: Any, other: Any) -> bool:
        if isinstance(one, str) and isinstance(other, str):
            return compare(one.upper(), other.upper())
        return compare(_number(one), _number(other))

    return holds


def _number(value: Any) -> float:
    """Convert a value to a number as GitHub does: null and "" are 0, and anything that is not numeric is NaN."""
    if isinstance(value, str):
        text = value.strip()[:100]
        # The pattern matches a decimal number such as `-1.5e3` or, through its last `|`, the empty string.
        is_number = re.fullmatch(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|", text, re.ASCII)
        return float(text or 0) if is_number else math.nan
    return math.nan if isinstance(value, list | dict) else float(value or 0)


def _contains(whole: Any, part: Any) -> bool:
    if isinstance(whole, list):
        return any(OPERATIONS["=="](item, part) for item in whole)
    return text_of(part).upper() in text_of(whole).upper()


def _item(owner: Any, key: Any) -> Any:
    """Evaluate `owner[key]`. Names ignore case, and a missing item is null."""
    if key == "*":
        raise NotConvertedError("the filter '*' is not converted")
    if isinstance(owner, list):
        return owner[int(key)] if isinstance(key, float) and 0 <= key < len(owner) else None
    entries = owner.items() if isinstance(owner, dict) else ()
    return next((value for name, value in entries if name.lower() == text_of(key).lower()), None)


def _from_json(text: Any) -> Any:
    source = text_of(text)
    try:
        if source.count("[") + source.count("{") > 100:  # limits the depth of nesting
            raise ValueError(source)
        return json.loads(source, parse_int=float)
    except ValueError:
        raise NotConvertedError(f"fromJSON cannot read {shortened(source)}") from None


#: The implementation of each operator and function, by its name in a `Tree`.
OPERATIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "==": _comparison(operator.eq),
    "!=": _comparison(operator.ne),
    "<": _comparison(operator.lt),
    "<=": _comparison(operator.le),
    ">": _comparison(operator.gt),
    ">=": _comparison(operator.ge),
    "&&": lambda one, other: other if is_true(one) else one,
    "||": lambda one, other: one if is_true(one) else other,
    "!": lambda one: not is_true(one),
    "[": _item,
    "contains()": _contains,
    "startswith()": lambda whole, part: text_of(whole).upper().startswith(text_of(part).upper()),
    "endswith()": lambda whole, part: text_of(whole).upper().endswith(text_of(part).upper()),
    "fromjson()": _from_json,
}

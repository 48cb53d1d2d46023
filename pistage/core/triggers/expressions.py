"""Path expressions that select a value from a webhook payload, with an optional default and no computation.

    path [?? literal]        head_commit.id     commits[0].author.name     release.tag_name ?? "none"

A path consists of names separated by dots, each optionally followed by zero-based indexes in brackets. A literal is a
JSON string, number, boolean or null. A null in the payload counts as absent, as it does everywhere in Pistage.
"""

from __future__ import annotations

import re
from math import isfinite
from typing import Final

from pistage.core import limits
from pistage.core.values.nodes import UnreadableError, shortened
from pistage.core.values.parameters import loads
from pistage.value import Frozen

_NAME: Final = re.compile(r"[A-Za-z0-9_$@-]+")
_INDEX: Final = re.compile(r"\[(0|[1-9][0-9]{0,5})\]")
_SAMPLE: Final = 'for example, write commits[0].id, or ref ?? "main"'
_NO_LITERAL: Final = object()  # stands for text that does not parse; None cannot, because null is a valid literal

Scalar = str | int | float | bool | None
Path = tuple[str | int, ...]


class ExpressionError(Exception):
    """Raised if an expression that selects a value from a webhook payload is invalid.

    `message` completes the sentence "The expression …", and `hint` suggests a fix.
    """

    def __init__(self, message: str, hint: str = _SAMPLE) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class PathExpression(Frozen, kw_only=False):
    """A parsed expression that selects a value from a webhook payload, such as `release.tag ?? "none"`.

    `path` holds the keys and list indexes that lead to the value. With `has_default`, `default` replaces an absent
    value.
    """

    path: tuple[str | int, ...]
    has_default: bool = False
    default: Scalar = None


class PathResult(Frozen, kw_only=False):
    """The result of looking up a path in a webhook payload.

    `is_absent` is true if the payload has no value at that path and the expression gives no default.
    """

    value: object = None
    is_absent: bool = False


def parse_expression(text: str) -> PathExpression:
    """Parse an expression that selects a value from a webhook payload, such as `commits[0].id ?? "none"`.

    Raise `ExpressionError` if the expression is invalid.
    """
    if len(text) > limits.EXPRESSION_CHARS_MAX:
        raise ExpressionError(f"has {len(text)} characters; at most {limits.EXPRESSION_CHARS_MAX} are allowed")
    path, separator, literal = text.partition("??")
    parts = _path(path.strip())
    if not separator:
        return PathExpression(parts)
    return PathExpression(parts, has_default=True, default=_literal(literal.strip()))


def find(expression: PathExpression, payload: object) -> PathResult:
    """Look up the value at a path, such as `commits[0].id`, in a webhook's decoded JSON payload.

    A missing value never raises an exception. The result then holds the expression's default or, without a default, is
    marked as absent.
    """
    value: object = payload
    for part in expression.path:
        match value:
            case dict() if isinstance(part, str):
                value = value.get(part)
            case list() if isinstance(part, int) and part < len(value):
                value = value[part]
            case _:
                value = None
        if value is None:
            break
    if value is not None:
        return PathResult(value)
    return PathResult(expression.default) if expression.has_default else PathResult(is_absent=True)


def _path(text: str) -> tuple[str | int, ...]:
    if not text:
        raise ExpressionError("has no path into the payload")
    parts: list[str | int] = []
    position = 0
    while True:
        if (name := _NAME.match(text, position)) is None:
            raise ExpressionError(_unexpected(text, position, "a name"))
        parts.append(name[0])
        position = name.end()
        while (index := _INDEX.match(text, position)) is not None:
            parts.append(int(index[1]))
            position = index.end()
        if len(parts) > limits.EXPRESSION_DEPTH_MAX:
            raise ExpressionError(f"goes deeper than {limits.EXPRESSION_DEPTH_MAX} levels")
        if position == len(text):
            return tuple(parts)
        if text[position] != ".":
            raise ExpressionError(_unexpected(text, position, "a dot, or a number in brackets"))
        position += 1


def _unexpected(text: str, position: int, expected: str) -> str:
    actual = shortened(text[position:], 20)
    return f"has {actual!r} where {expected} is expected" if actual else f"ends where {expected} is expected"


def _literal(text: str) -> Scalar:
    try:
        value = loads(text, has_constants=False)
    except UnreadableError:
        value = _NO_LITERAL
    if value is None or isinstance(value, str | int) or (isinstance(value, float) and isfinite(value)):
        return value
    raise ExpressionError(
        "has no literal after '??'", 'a literal is a JSON string, number, boolean or null: ?? "main", ?? 0, ?? null'
    )

"""Type resolution for unquoted scalars by the YAML 1.2 core schema, and numbers that keep their spelling."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

from pistage.value import Frozen


class ScalarKind(StrEnum):
    """The type of a scalar in the core schema of YAML 1.2."""

    TEXT = "text"
    INTEGER = "integer"
    FLOAT = "float"
    BOOLEAN = "boolean"
    NULL = "null"


_WORDS: Final = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), ScalarKind.NULL),
    **dict.fromkeys(("true", "True", "TRUE", "false", "False", "FALSE"), ScalarKind.BOOLEAN),
}
_NUMBER_STARTS: Final = frozenset("+-.0123456789")
#: `-12`, `0o755` or `0xff`, but no decimal with a leading zero.
_INTEGER: Final = re.compile(r"[-+]?(?:0|[1-9][0-9]*)|0o[0-7]+|0x[0-9a-fA-F]+")
#: `1.5`, `.5`, `1.`, `2e-3`, `-.inf` or `.nan`. It also matches decimal integers, so try `_INTEGER` first.
_FLOAT: Final = re.compile(
    r"[-+]?(?:\.[0-9]+|(?:0|[1-9][0-9]*)(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)"
)
_NUMBER_CHARS_MAX: Final = 64  # longer digit sequences are strings


def kind_of(text: str) -> ScalarKind:
    """Return the type of an unquoted scalar. This follows YAML 1.2, except that a leading zero makes digits a string.

    So `on`, `yes`, `12:30:00`, `2024-01-01` and `0755` are strings, and only `true` and `false` are booleans.
    """
    if text[:1] not in _NUMBER_STARTS:
        return _WORDS.get(text, ScalarKind.TEXT)
    if len(text) > _NUMBER_CHARS_MAX:
        return ScalarKind.TEXT
    if _INTEGER.fullmatch(text):
        return ScalarKind.INTEGER
    return ScalarKind.FLOAT if _FLOAT.fullmatch(text) else ScalarKind.TEXT


def number_of(text: str) -> int | float:
    """Parse a scalar whose kind is integer or float."""
    if _INTEGER.fullmatch(text):
        digits = text.lstrip("+-")
        return int(text, 0) if digits.startswith(("0o", "0x")) else int(text)
    return float(text.lower().replace(".inf", "inf").replace(".nan", "nan"))


class Number:
    """A number that remembers its spelling: `1.50` stays `1.50`. In Python it is an int or a float."""

    text: str

    def __new__(cls, text: str) -> Number:
        # `Number("3")` returns an `_Integer`, and `Number("1.50")` a `_Float`. Calling `_Integer(...)` would run this
        # method again, so the instance is created with the `__new__` of the built-in type.
        value = number_of(text)
        made: Number = int.__new__(_Integer, value) if isinstance(value, int) else float.__new__(_Float, value)
        made.text = text
        return made

    @property
    def value(self) -> int | float:
        """Return the value as a plain int or float."""
        # Every `Number` is also an int or a float, which the type checker does not know.
        return int(self) if isinstance(self, int) else float(self)  # type: ignore[arg-type]


class _Integer(Number, int):
    pass


class _Float(Number, float):
    pass


class Boolean(Frozen, kw_only=False):
    """A boolean that was written with capitals, such as `True`. It keeps that spelling when it is used as a string."""

    text: str

    @property
    def value(self) -> bool:
        return self.text.lower() == "true"


def scalar_value(text: str, kind: ScalarKind) -> str | bool | Number | Boolean | None:
    """Convert a scalar of the given kind to a Python value that preserves its spelling."""
    match kind:
        case ScalarKind.TEXT:
            return text
        case ScalarKind.NULL:
            return None
        case ScalarKind.BOOLEAN:
            return text == "true" if text in ("true", "false") else Boolean(text)
        case ScalarKind.INTEGER | ScalarKind.FLOAT:
            return Number(text)

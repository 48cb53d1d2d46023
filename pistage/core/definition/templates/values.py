"""The values that templates work with, their conversion to strings, and the rendering budget.

The budget ("fuel") limits the total time and memory that all templates of one plan may use.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from math import isfinite
from typing import TYPE_CHECKING

from pistage.core import limits
from pistage.core.values.json_writer import has_exact_json
from pistage.core.values.parameters import value_of
from pistage.core.values.scalars import Boolean, Number, ScalarKind, kind_of, scalar_value
from pistage.core.values.text import strip_invisible
from pistage.value import Frozen

if TYPE_CHECKING:
    from jinja2 import nodes

__all__ = [
    "FUEL_BYTES_MAX",
    "NODE_FUEL_BYTES",
    "RAW_HINT",
    "Boolean",
    "Expression",
    "Fuel",
    "MissingParameter",
    "Number",
    "TemplateError",
    "Value",
    "boolean_in",
    "is_truthy",
    "json_of",
    "scalar_value",
    "setting_of",
    "text_of",
    "value_of",
]

FUEL_BYTES_MAX = 16 * limits.MIB  # total output of one plan's templates, including intermediate results
NODE_FUEL_BYTES = 32  # cost of evaluating one node of an expression
RAW_HINT = "to keep braces as they are, write {% raw %}…{% endraw %} around them"


class TemplateError(Exception):
    """A template is invalid or cannot be rendered. `hint` explains how to fix it."""

    def __init__(self, message: str, hint: str | None = None, code: str = "bad-template") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code


class Expression(Frozen, kw_only=False):
    """A parsed and validated template expression, with the names that it uses."""

    tree: nodes.Expr
    names: frozenset[str]
    guarded: frozenset[str]  # names that may lack a value: `| default(…)`, `is defined`


class MissingParameter(Frozen, kw_only=False):
    """The result of referring to a parameter that has no value. `name` is its path in the template."""

    name: str


Value = (
    str | bool | int | float | Number | Boolean | MissingParameter | None | Sequence["Value"] | Mapping[str, "Value"]
)


class Fuel:
    """A budget that limits the total work of rendering templates, measured in bytes processed.

    Counting bytes bounds both time and memory, without the need for a timeout.
    """

    def __init__(self, bytes_max: int = FUEL_BYTES_MAX) -> None:
        self._left = bytes_max

    def spend(self, size: int) -> None:
        """Charge a rendered string of `size` bytes to the template rendering budget.

        Raise TemplateError if the string is too long or the budget is exceeded.
        """
        if size > limits.TEMPLATE_OUTPUT_BYTES_MAX:
            raise TemplateError(
                f"the template produces a string of more than {limits.TEMPLATE_OUTPUT_BYTES_MAX} bytes",
                "generate the text in a step, and write it to a file",
                "template-too-large",
            )
        self.burn(size)

    def burn(self, size: int) -> None:
        """Charge `size` bytes to the template rendering budget, for work that does not produce a string.

        Raise TemplateError if the budget is exceeded.
        """
        self._left -= size
        if self._left < 0:
            raise TemplateError(
                f"the templates of this file produce more than {FUEL_BYTES_MAX} bytes in total",
                "use fewer or smaller parameters",
                "template-too-large",
            )


def text_of(value: Value, fuel: Fuel) -> str:
    """Format a value as a string: numbers as written, booleans as true or false, null as "", and the rest as JSON."""
    match value:
        case MissingParameter():
            raise TemplateError(f"the parameter '{value.name}' has no value", code="missing-parameter")
        case None:
            text = ""
        case str():
            text = value
        case Number():
            text = value.text
        case bool():
            text = "true" if value else "false"
        case Boolean():
            text = value.text.lower()
        case int() | float():
            text = str(value)
        case _:
            text = json_of(value, fuel)
    fuel.spend(NODE_FUEL_BYTES + len(text))
    return text


def setting_of(value: Value, fuel: Fuel) -> str:
    """Format a plugin setting as the string for its environment variable.

    A list of scalars is joined with commas. Any other value is formatted by `text_of`, as in a template.
    """
    if isinstance(value, list) and not any(isinstance(one, list | Mapping) for one in value):
        return ",".join(text_of(one, fuel) for one in value)
    return text_of(value, fuel)


def json_of(value: Value, fuel: Fuel) -> str:
    """Format a value as JSON, preserving the spelling of numbers."""
    fuel.spend(NODE_FUEL_BYTES)
    match value:
        case None:
            return "null"
        case str():
            fuel.spend(len(value))
            return json.dumps(value, ensure_ascii=False)
        case Mapping():
            members = (f"{json.dumps(key, ensure_ascii=False)}: {json_of(item, fuel)}" for key, item in value.items())
            return "{" + ", ".join(members) + "}"
        case Sequence():
            return "[" + ", ".join(json_of(item, fuel) for item in value) + "]"
        case Number() if not has_exact_json(value):  # JSON does not allow this spelling, as with `.5` or `.inf`
            return json.dumps(value.value if isfinite(value.value) else value.text)
        case _:
            return text_of(value, fuel)


def is_truthy(value: Value) -> bool:
    """Return whether a value counts as true in a condition.

    False, null, 0 and empty values count as false. So does the string `false`, which is how programs pass a boolean.
    """
    match value:
        case MissingParameter():
            raise TemplateError(f"the parameter '{value.name}' has no value", code="missing-parameter")
        case str():
            return value != "" and boolean_in(value) is not False
        case Boolean():
            return value.value
        case _:
            return bool(value)


def boolean_in(text: str) -> bool | None:
    """Parse a string as a boolean, ignoring surrounding whitespace. Return None if it is not one."""
    word = strip_invisible(text)
    return word.lower() == "true" if kind_of(word) is ScalarKind.BOOLEAN else None

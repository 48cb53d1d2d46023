"""The filters and tests available in templates.

Rendering has a size budget ("fuel"). Each filter charges its output to that budget before producing the output.
`fuel.spend` charges for a string and also limits its length. `fuel.burn` charges for other work.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from math import isnan

from pistage.core import limits
from pistage.core.definition.templates.pattern import InputPattern, PatternError
from pistage.core.definition.templates.values import (
    Boolean,
    Fuel,
    MissingParameter,
    Number,
    TemplateError,
    Value,
    json_of,
    text_of,
)
from pistage.core.values.scalars import ScalarKind, kind_of

Filter = Callable[..., Value]

# The fuel that the filter `matches` costs. Compiling a pattern has a fixed cost, a cost for each character, and a much
# higher cost for each Unicode class such as `\pL`.
_COMPILE_FUEL = 2_000
_COMPILE_FUEL_PER_CHAR = 100
_COMPILE_FUEL_PER_UNICODE_CLASS = 20_000
# Each instruction of the compiled pattern has a fixed cost, and a cost that grows with the searched text.
_FUEL_PER_INSTRUCTION = 30
_SEARCHED_BYTES_PER_FUEL = 4


def _sized(fuel: Fuel, value: Value, name: str) -> str | Sequence[Value] | Mapping[str, Value]:
    if isinstance(value, Number | Boolean | bool):
        return text_of(value, fuel)
    if isinstance(value, str | Sequence | Mapping):
        return value
    raise TemplateError(f"the filter '{name}' takes a string, a list or a mapping")


def _length(fuel: Fuel, value: Value) -> Value:
    return len(_sized(fuel, value, "length"))


def _first(fuel: Fuel, value: Value) -> Value:
    return _end(fuel, value, "first", 0)


def _last(fuel: Fuel, value: Value) -> Value:
    return _end(fuel, value, "last", -1)


def _end(fuel: Fuel, value: Value, name: str, index: int) -> Value:
    sized = _sized(fuel, value, name)
    if isinstance(sized, Mapping) or not sized:
        raise TemplateError(f"the filter '{name}' takes a list or a string that is not empty")
    return sized[index]


def _join(fuel: Fuel, value: Value, separator: Value = "") -> Value:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise TemplateError("the filter 'join' takes a list")
    between = text_of(separator, fuel)
    parts = [text_of(item, fuel) for item in value]
    fuel.spend(sum(map(len, parts)) + len(between) * len(parts))
    return between.join(parts)


def _replace(fuel: Fuel, value: Value, old: Value, new: Value) -> Value:
    text = text_of(value, fuel)
    before = text_of(old, fuel)
    after = text_of(new, fuel)
    if not before:
        raise TemplateError("the filter 'replace' cannot replace an empty string")
    fuel.spend(len(text) + text.count(before) * max(0, len(after) - len(before)))
    return text.replace(before, after)


def _split(fuel: Fuel, value: Value, separator: Value = None) -> Value:
    text = text_of(value, fuel)
    between = None if separator is None else text_of(separator, fuel)
    if between == "":
        raise TemplateError("the filter 'split' cannot split at an empty string")
    fuel.spend(2 * len(text))
    return list(text.split(between))


def _matches(fuel: Fuel, value: Value, pattern: Value) -> Value:
    """Search `value` for a regular expression.

    The charge assumes the worst case of the RE2 engine, in which every instruction of the compiled pattern runs for
    each byte of the text.
    """
    text = text_of(value, fuel)
    source = text_of(pattern, fuel)
    unicode_classes = source.lower().count("\\p")
    fuel.burn(_COMPILE_FUEL + _COMPILE_FUEL_PER_CHAR * len(source) + _COMPILE_FUEL_PER_UNICODE_CLASS * unicode_classes)
    try:
        compiled = InputPattern(source)
    except PatternError as error:
        fuel.burn(limits.INPUT_PATTERN_MEMORY_BYTES_MAX)  # a failed compilation may have used up its whole memory limit
        raise TemplateError(f"the pattern of the filter 'matches' {error.message}", error.hint) from None
    search_fuel = len(text.encode()) // _SEARCHED_BYTES_PER_FUEL
    fuel.burn(compiled.instructions * (_FUEL_PER_INSTRUCTION + search_fuel))
    return compiled.matches(text)


def _number(fuel: Fuel, value: Value) -> int | float:
    if isinstance(value, Number):
        return value.value
    if isinstance(value, int | float):
        return value
    text = text_of(value, fuel).strip()
    if kind_of(text) in (ScalarKind.INTEGER, ScalarKind.FLOAT):
        return Number(text).value
    raise TemplateError(f"'{text[:40]}' is not a number")


def _int(fuel: Fuel, value: Value) -> Value:
    number = _number(fuel, value)
    if isnan(number) or abs(number) > 10**64:
        raise TemplateError("the filter 'int' takes a number of at most 64 digits")
    return int(number)


def _float(fuel: Fuel, value: Value) -> Value:
    return float(_number(fuel, value))


def _on_text(change: Callable[[str], str], growth: int = 3) -> Filter:
    """Wrap the string function `change` as a template filter that charges the rendering budget.

    The output may be up to `growth` times as long as the input. For example, upper-casing turns `ß` into `SS`.
    """

    def apply(fuel: Fuel, value: Value) -> Value:
        text = text_of(value, fuel)
        fuel.spend(len(text))
        changed = change(text)
        assert len(changed) <= growth * len(text) + 2  # quoting also adds two enclosing quotes
        fuel.spend(len(changed))
        return changed

    return apply


#: `default` is implemented in `evaluation`, because it is the only filter that accepts a missing parameter.
FILTERS: Mapping[str, Filter] = {
    "q": _on_text(shlex.quote, growth=5),  # each ' becomes the five characters '"'"'
    "quote": _on_text(shlex.quote, growth=5),
    "raw": _on_text(str),  # changes nothing, but tells the check of scripts that the value is shell code
    "upper": _on_text(str.upper),
    "lower": _on_text(str.lower),
    "capitalize": _on_text(str.capitalize),
    "title": _on_text(str.title),
    "trim": _on_text(str.strip),
    "string": _on_text(str),
    "replace": _replace,
    "starts_with": lambda fuel, value, start: text_of(value, fuel).startswith(text_of(start, fuel)),
    "ends_with": lambda fuel, value, end: text_of(value, fuel).endswith(text_of(end, fuel)),
    "matches": _matches,
    "join": _join,
    "split": _split,
    "length": _length,
    "count": _length,
    "first": _first,
    "last": _last,
    "int": _int,
    "float": _float,
    "tojson": lambda fuel, value: json_of(value, fuel),
}

TESTS: Mapping[str, Callable[[Value], bool]] = {
    "defined": lambda value: not isinstance(value, MissingParameter),
    "undefined": lambda value: isinstance(value, MissingParameter),
    "none": lambda value: value is None,
    "string": lambda value: isinstance(value, str),
    "number": lambda value: isinstance(value, int | float) and not isinstance(value, bool),
    "boolean": lambda value: isinstance(value, bool | Boolean),
    "true": lambda value: value is True or (isinstance(value, Boolean) and value.value),
    "false": lambda value: value is False or (isinstance(value, Boolean) and not value.value),
    "mapping": lambda value: isinstance(value, Mapping),
    "sequence": lambda value: isinstance(value, Sequence) and not isinstance(value, str),
}

"""Rendering of the templates for notification bodies.

Notifications are sent in the background, where no user would see an error. Missing fields therefore render as empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from pistage.core import limits
from pistage.core.definition.templates.git_values import expressions_in
from pistage.core.definition.templates.parameter_checks import given_value
from pistage.core.definition.templates.template import Segment, parse_template, value_of_expression
from pistage.core.definition.templates.values import Expression, Fuel, TemplateError, Value, is_truthy, text_of
from pistage.errors import Code, PistageError, closest_match
lazy from pistage.core.definition.templates.expressions import paths_of

FUEL_BYTES: Final = 4 * limits.MIB  # CPU budget for one body: about a tenth of a second
#: While a body is too large, its strings are cut to each of these lengths in turn, and its lists to a tenth of that.
_LENGTHS: Final = (limits.NOTICE_BODY_BYTES_MAX, 200, 64)  # 64 leaves ids and commit hashes intact
_CHARS_PER_ITEM: Final = 10  # strings of 200 characters go with lists of 20 items


def rendered_body(template: str, content: Mapping[str, Any]) -> bytes:
    """Render a notification body, shortening its values as needed to meet the size limit.

    Raise PistageError `invalid` if the template is invalid, or too large even with the shortest values.
    """
    problem = f"is larger than {limits.NOTICE_BODY_BYTES_MAX} bytes"
    for length in _LENGTHS:
        fuel = Fuel(FUEL_BYTES)
        try:
            names = {name: given_value(_cut(value, length)) for name, value in content.items()}
            cut_tasks = content["tasks"][length // _CHARS_PER_ITEM :]  # those that `_cut` has removed
            names["tasks_left_out"] = given_value(content["tasks_left_out"] + len(cut_tasks))
            body = "".join(_pieces(parse_template(template, fuel).segments, names, fuel)).encode("utf-8", "replace")
        except TemplateError as error:
            problem = f"cannot be rendered: {error.message}"
        else:
            if len(body) <= limits.NOTICE_BODY_BYTES_MAX:
                return body
    raise PistageError(Code.INVALID, f"its body {problem}")


def unknown_field_in(template: str, sample: Mapping[str, object]) -> str | None:
    """Return a warning if a valid template reads a nonexistent field without a default, otherwise None.

    `sample` is a notification that has all possible fields.
    """
    expressions = list(expressions_in(parse_template(template).segments))
    # An expression is guarded if it allows for a missing value, as with `| default(…)` or `is defined`.
    guarded = {path for one in expressions if one.guarded for path in _paths_of(one)}
    paths = (path for one in expressions for path in _paths_of(one))
    for path in paths:
        if path in guarded:
            continue
        if warning := _warning_if_unknown(path, sample):
            return warning
    return None


def _warning_if_unknown(path: Sequence[str], sample: Mapping[str, object]) -> str | None:
    """Follow a path such as ("run", "name") through `sample`. Return a warning for the first name that is missing."""
    known: Any = sample
    for count, name in enumerate(path):
        if isinstance(known, list):  # any index is valid, and the first item stands for all
            known = known[0] if known else ""
        elif known == {}:  # an empty mapping, such as the parameters, accepts any name and holds strings
            known = ""
        elif isinstance(known, dict) and name in known:
            known = known[name]
        else:
            names = list(known) if isinstance(known, dict) else []
            near = closest_match(name, names)
            suggestion = f"; did you mean {near!r}?" if near else ""
            return f"uses '{'.'.join(path[: count + 1])[:80]}', which no notification has{suggestion}"
    return None


def _pieces(segments: Sequence[Segment], names: Mapping[str, Value], fuel: Fuel) -> Iterator[str]:
    for segment in segments:
        if isinstance(segment, str):
            yield segment
        elif isinstance(segment, Expression):
            yield text_of(_value_of(segment, names, fuel), fuel)
        else:
            for test, body in segment.branches:  # an `{% if %}` block, whose `else` branch has no test
                if test is None or is_truthy(_value_of(test, names, fuel)):
                    yield from _pieces(body, names, fuel)
                    break


def _value_of(expression: Expression, names: Mapping[str, Value], fuel: Fuel) -> Value:
    """Evaluate an expression in a notification template, tolerating errors.

    If evaluation fails, retry with "" for each missing field. If it fails again, return an empty result. TemplateError
    is raised only if the rendering budget is exhausted.
    """
    with suppress(TemplateError):
        return value_of_expression(expression, names, fuel)
    filled: Any = names
    for path in _paths_of(expression):
        filled = _with_field(filled, path)
    try:
        return value_of_expression(expression, filled, fuel)
    except TemplateError as error:
        if error.code == "template-too-large":
            raise
        is_json = getattr(expression.tree, "name", "") == "tojson"  # the last filter, whose output must stay valid JSON
        return '""' if is_json else ""


def _with_field(value: Any, path: Sequence[str]) -> Any:
    """Return a copy of `value` in which `path` exists, with "" if it was missing or null.

    A list on the way becomes a mapping from its indexes, as strings, to its items.
    """
    if not path:
        return "" if value is None else value
    fields: Mapping[str, Any] = {}
    if isinstance(value, list):
        fields = {str(number): one for number, one in enumerate(value)}
    elif isinstance(value, Mapping):
        fields = value
    name, *rest = path
    return {**fields, name: _with_field(fields.get(name), rest)}


def _paths_of(expression: Expression) -> Iterator[tuple[str, ...]]:
    return paths_of(expression.names, expression.tree)


def _cut(value: object, length: int) -> object:
    """Shorten strings to `length` and lists to a tenth of it, and replace invalid characters. A `url` stays whole."""
    match value:
        case str():
            return value[:length].replace("\0", "\ufffd").encode("utf-8", "replace").decode()
        case Mapping():
            return {key: one if key == "url" else _cut(one, length) for key, one in value.items()}
        case list():
            return [_cut(one, length) for one in value[: length // _CHARS_PER_ITEM]]
        case _:
            return value

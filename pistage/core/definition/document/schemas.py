"""Builds the schemas of single values, which accept what the functions of `fields` accept."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.declaration import NOTE, Level, Schema
from pistage.core.definition.document.units import CORES, MEMORY_BYTES_MIN, SIZE
from pistage.core.values.durations import DURATION

_TEMPLATE: Final = r"\{[{%]"
_NUMBER: Final = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_DURATIONS: Final = "a duration: 90s, 10m, 1h30m or a number of seconds"
#: Editors show it instead of an expression; to others it means nothing, nor does `errorMessage`.
_PATTERN_MESSAGE: Final = "patternErrorMessage"
NULL: Final[Schema] = {"type": "null"}
SCALARS: Final = ("string", "number", "boolean")


def text(pattern: str = r"\S") -> Schema:
    """A text that matches `pattern` or contains a template."""
    return {"type": "string", "pattern": pattern if pattern == r"\S" else f"{pattern}|{_TEMPLATE}"}


def path() -> Schema:
    """An absolute path."""
    return text("^/") | {_PATTERN_MESSAGE: "expected an absolute path"}


def name() -> Schema:
    """One line without blanks around it."""
    return {
        "type": "string",
        "maxLength": limits.NAME_CHARS_MAX,
        "pattern": r"^(?!\.\.?$)\S(?:.*\S)?$",
        _PATTERN_MESSAGE: "expected one line without spaces around it",
    }


def word() -> Schema:
    """A text, a number or a boolean."""
    return {"type": list(SCALARS)}


def boolean() -> Schema:
    return {"type": "boolean"}


def count(most: int, least: int = 0) -> Schema:
    """A whole number."""
    return {"type": ["integer", "string"], "minimum": least, "maximum": most, **_whole(r"\d{1,9}", "a whole number")}


def number(most: float, least: float = 0) -> Schema:
    return {"type": ["number", "string"], "minimum": least, "maximum": most, **_whole(_NUMBER, "a number")}


def duration() -> Schema:
    most = limits.TASK_TIMEOUT_MAX_S
    return {"type": ["string", "number"], "exclusiveMinimum": 0, "maximum": most, **_whole(DURATION, _DURATIONS)}


def lasting() -> Schema:
    """A duration without a limit, or `forever`."""
    kinds: Schema = {"type": ["string", "number"], "exclusiveMinimum": 0}
    return kinds | _whole(f"{DURATION}|forever", f"{_DURATIONS}, or forever")


def delay(most_ms: int) -> Schema:
    """A duration that may be 0."""
    return {"type": ["string", "number"], "minimum": 0, "maximum": most_ms // 1000, **_whole(DURATION, _DURATIONS)}


def size() -> Schema:
    return {"type": ["string", "integer"], "minimum": MEMORY_BYTES_MIN, **_whole(SIZE, "a size: 512Mi or 2g")}


def cores() -> Schema:
    return {"type": ["string", "number"], "exclusiveMinimum": 0, **_whole(CORES, "cores: 0.5, 2 or 500m")}


def choice(words: Iterable[str], *, may_render: bool = False) -> Schema:
    """One of a few words."""
    chosen: Schema = {"enum": [str(one) for one in words]}
    return any_of(chosen, {"type": "string", "pattern": _TEMPLATE}) if may_render else chosen


def words() -> Schema:
    """A command line: a text, or a list of words."""
    return any_of(text(), list_of(absent_or(word())))


def texts() -> Schema:
    """A text, or a list of them."""
    return any_of(text(), list_of(text(), least=1))


def list_of(item: Schema, *, least: int = 0, most: int | None = None) -> Schema:
    bounds = {"minItems": least or None, "maxItems": most}
    return {"type": "array", "items": item} | {key: bound for key, bound in bounds.items() if bound is not None}


def map_of(value: Schema, *, names: str | None = None, least: int = 0) -> Schema:
    """A mapping whose keys match `names`."""
    made: Schema = {"type": "object", "additionalProperties": value}
    if names is not None:
        made["propertyNames"] = {"pattern": f"^(?:{names})$"}
    return made | ({"minProperties": least} if least else {})


def any_of(*schemas: Schema) -> Schema:
    """One of several. Those of different types are one schema, in which an editor can say what is wrong."""
    merged: Schema = {"type": []}
    for schema in schemas:
        types = [schema["type"]] if isinstance(schema.get("type"), str) else schema.get("type", [])
        rest = {key: value for key, value in schema.items() if key != "type"}
        if not types or {*types, *rest} & {*merged["type"], *merged, "anyOf", "allOf"}:
            return {"anyOf": list(schemas)}
        merged = {"type": [*merged["type"], *types]} | {key: merged[key] for key in merged if key != "type"} | rest
    return merged


def refer(name: str) -> Schema:
    """A reference to `name` in `$defs`."""
    return {"$ref": f"#/$defs/{name}"}


def absent_or(schema: Schema) -> Schema:
    """The schema extended by null, which counts as absent. References are not changed: their targets allow null."""
    match schema:
        case {"type": str() as kind}:
            return schema | {"type": [kind, "null"]}
        case {"type": kinds}:
            return schema | {"type": [*kinds, "null"]}
        case {"enum": choices}:
            return schema | {"enum": [*choices, None]}
        case {"anyOf": schemas}:
            return schema | {"anyOf": [*schemas, NULL]}
        case _:  # anything
            return schema


def mapping(level: Level, *required: str) -> Schema:
    """A mapping with the keys of `level`. Those that are not `required` may be null."""
    properties: dict[str, Schema] = {}
    for key in level.declared:
        schema = {"description": key.help, **key.schema} if key.help else key.schema
        properties |= dict.fromkeys((key.name, *key.spellings), schema if key.name in required else absent_or(schema))
    made: Schema = {"type": "object", "properties": properties, "patternProperties": {f"^(?:{NOTE})": {}}}
    return made | {"additionalProperties": False} | ({"required": list(required)} if required else {})


def one_or_many(one: Schema, most: int) -> Schema:
    return any_of(one, list_of(one, most=most))


def one_present(*keys: str) -> Schema:
    """Require at least one of the keys; if there is none, the error names the first."""
    present = [{"required": [key], "properties": {key: {"not": NULL}}} for key in keys]
    return {"if": {"not": {"anyOf": present}}, "then": present[0]}


def none_of(keys: Iterable[str], reason: str) -> Schema:
    """Forbid the keys."""
    return {"properties": dict.fromkeys(keys, NULL | {"errorMessage": reason})}


def _whole(pattern: str, expected: str) -> Schema:
    return {"pattern": rf"^\s*(?:{pattern})\s*$|{_TEMPLATE}", _PATTERN_MESSAGE: f"expected {expected}"}

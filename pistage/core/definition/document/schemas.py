"""JSON Schema builders for individual values. They accept the same values as the readers in `fields`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.declaration import NOTE, KeySpec, Level, Schema
from pistage.core.definition.document.units import CORES, MEMORY_BYTES_MIN, SIZE
from pistage.core.values.durations import DURATION

_TEMPLATE: Final = r"\{[{%]"  # the start of a template: `{{` or `{%`
_NUMBER: Final = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_DURATIONS: Final = "a duration: 90s, 10m, 1h30m or a number of seconds"
#: Editors show this message instead of the pattern. Other validators ignore it, as they do `errorMessage`.
_PATTERN_MESSAGE: Final = "patternErrorMessage"
NULL: Final[Schema] = {"type": "null"}
SCALARS: Final = ("string", "number", "boolean")


def text(pattern: str = r"\S") -> Schema:
    """Return the schema of a string that matches `pattern` or contains a template.

    The default pattern accepts any string that is not blank, which already includes templates.
    """
    return {"type": "string", "pattern": pattern if pattern == r"\S" else f"{pattern}|{_TEMPLATE}"}


def path() -> Schema:
    """Return the schema of an absolute path."""
    return text("^/") | {_PATTERN_MESSAGE: "expected an absolute path"}


def name() -> Schema:
    """Return the schema of a name: one line without surrounding whitespace."""
    return {
        "type": "string",
        "maxLength": limits.NAME_CHARS_MAX,
        "pattern": r"^(?!\.\.?$)\S(?:.*\S)?$",  # the lookahead excludes "." and ".."
        _PATTERN_MESSAGE: "expected one line without spaces around it",
    }


def word() -> Schema:
    """Return the schema of a string, number or boolean."""
    return {"type": list(SCALARS)}


def boolean() -> Schema:
    return {"type": "boolean"}


def count(most: int, least: int = 0) -> Schema:
    """Return the schema of an integer from `least` to `most`."""
    return {
        "type": ["integer", "string"],
        "minimum": least,
        "maximum": most,
        **_string_form(r"\d{1,9}", "a whole number"),
    }


def number(most: float, least: float = 0) -> Schema:
    return {"type": ["number", "string"], "minimum": least, "maximum": most, **_string_form(_NUMBER, "a number")}


def duration() -> Schema:
    most = limits.TASK_TIMEOUT_MAX_S
    return {"type": ["string", "number"], "exclusiveMinimum": 0, "maximum": most, **_string_form(DURATION, _DURATIONS)}


def lasting() -> Schema:
    """Return the schema of a duration with no maximum, or `forever`."""
    kinds: Schema = {"type": ["string", "number"], "exclusiveMinimum": 0}
    return kinds | _string_form(f"{DURATION}|forever", f"{_DURATIONS}, or forever")


def delay(most_ms: int) -> Schema:
    """Return the schema of a duration that may be 0."""
    return {
        "type": ["string", "number"],
        "minimum": 0,
        "maximum": most_ms // 1000,
        **_string_form(DURATION, _DURATIONS),
    }


def size() -> Schema:
    return {"type": ["string", "integer"], "minimum": MEMORY_BYTES_MIN, **_string_form(SIZE, "a size: 512Mi or 2g")}


def cores() -> Schema:
    return {"type": ["string", "number"], "exclusiveMinimum": 0, **_string_form(CORES, "cores: 0.5, 2 or 500m")}


def choice(words: Iterable[str], *, may_render: bool = False) -> Schema:
    """Return the schema of an enum of `words`. With `may_render`, a template is also accepted."""
    chosen: Schema = {"enum": [str(one) for one in words]}
    return any_of(chosen, {"type": "string", "pattern": _TEMPLATE}) if may_render else chosen


def words() -> Schema:
    """Return the schema of a command line: a string or a list of arguments."""
    return any_of(text(), list_of(absent_or(word())))


def texts() -> Schema:
    """Return the schema of a string or a list of strings."""
    return any_of(text(), list_of(text(), least=1))


def list_of(item: Schema, *, least: int = 0, most: int | None = None) -> Schema:
    bounds = {"minItems": least or None, "maxItems": most}
    return {"type": "array", "items": item} | {key: bound for key, bound in bounds.items() if bound is not None}


def map_of(value: Schema, *, names: str | None = None, least: int = 0) -> Schema:
    """Return the schema of a mapping whose keys match the pattern `names`."""
    made: Schema = {"type": "object", "additionalProperties": value}
    if names is not None:
        made["propertyNames"] = {"pattern": f"^(?:{names})$"}
    return made | ({"minProperties": least} if least else {})


def any_of(*schemas: Schema) -> Schema:
    """Return a schema that accepts any of `schemas`.

    Schemas of different types are merged instead of using `anyOf`, so that editors can report precise errors. For
    example, a string and an array become one schema with `"type": ["string", "array"]` and the keywords of both. That
    is equivalent only if every schema has a type, and no two share a type or a keyword.
    """
    merged_types: list[str] = []
    merged_keywords: Schema = {}
    for schema in schemas:
        types = [schema["type"]] if isinstance(schema.get("type"), str) else schema.get("type", [])
        keywords = {key: value for key, value in schema.items() if key != "type"}
        shares_type = any(kind in merged_types for kind in types)
        shares_keyword = any(keyword in merged_keywords for keyword in keywords)
        is_compound = "anyOf" in keywords or "allOf" in keywords  # these would apply to the other schemas' types too
        if not types or shares_type or shares_keyword or is_compound:
            return {"anyOf": list(schemas)}
        merged_types += types
        merged_keywords |= keywords
    return {"type": merged_types, **merged_keywords}


def refer(name: str) -> Schema:
    """Return a reference to `name` in `$defs`."""
    return {"$ref": f"#/$defs/{name}"}


def absent_or(schema: Schema) -> Schema:
    """Return `schema` extended to accept null, since a null value in a pipeline file means an absent key.

    A `$ref` schema is returned unchanged, because the schemas that it can refer to already accept null.
    """
    match schema:
        case {"type": str() as kind}:
            return schema | {"type": [kind, "null"]}
        case {"type": kinds}:
            return schema | {"type": [*kinds, "null"]}
        case {"enum": choices}:
            return schema | {"enum": [*choices, None]}
        case {"anyOf": schemas}:
            return schema | {"anyOf": [*schemas, NULL]}
        case _:  # a reference, or a schema that accepts anything
            return schema


def mapping(level: Level, *required: str) -> Schema:
    """Return the schema of a mapping with the keys of `level`. Keys that are not `required` may be null."""
    properties: dict[str, Schema] = {}
    for key in level.declared:
        schema = annotations_of(key) | key.schema
        properties |= dict.fromkeys((key.name, *key.spellings), schema if key.name in required else absent_or(schema))
    # `NOTE` matches the keys that Pistage ignores: `$schema`, and those that start with `x-`. They may have any value.
    made: Schema = {"type": "object", "properties": properties, "patternProperties": {f"^(?:{NOTE})": {}}}
    return made | {"additionalProperties": False} | ({"required": list(required)} if required else {})


def annotations_of(key: KeySpec) -> Schema:
    """Return the description, default and example of a key, which editors show and offer for completion."""
    description = f"{key.help} Default: {key.default_text}." if key.default_text else key.help
    examples = None if key.example is None else [key.example]
    annotations = {"description": description or None, "default": key.default, "examples": examples}
    return {keyword: value for keyword, value in annotations.items() if value is not None}


def one_or_many(one: Schema, most: int) -> Schema:
    return any_of(one, list_of(one, most=most))


def one_present(*keys: str) -> Schema:
    """Return a schema that requires at least one of `keys`. If all are missing, the error names the first."""
    present = [{"required": [key], "properties": {key: {"not": NULL}}} for key in keys]
    return {"if": {"not": {"anyOf": present}}, "then": present[0]}


def none_of(keys: Iterable[str], reason: str) -> Schema:
    """Return a schema that forbids `keys`, with `reason` as the error message."""
    return {"properties": dict.fromkeys(keys, NULL | {"errorMessage": reason})}


def _string_form(pattern: str, expected: str) -> Schema:
    """Return the keywords that require a string value to match `pattern` in full, or to contain a template."""
    return {"pattern": rf"^\s*(?:{pattern})\s*$|{_TEMPLATE}", _PATTERN_MESSAGE: f"expected {expected}"}

"""Converts Python types to JSON Schema. Each TypedDict and each model becomes one named OpenAPI component."""

from __future__ import annotations

import json
import re
import types
from collections import Counter
from typing import Any, Final, Literal, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

from pistage.api_types.definitions import JsonDefinition
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.master.api.openapi.value_schemas import value_schema

Schema = dict[str, Any]

_REF_PREFIX: Final = "#/components/schemas/"
#: Matches the response keys whose values are timestamps.
_TIME: Final = re.compile(r"(?:.*_)?(?:at|since|until|nominal|seen)")
_PLAIN: Final[dict[Any, Schema]] = {
    Any: {},
    str: {"type": "string"},
    bytes: {"type": "string", "format": "binary"},
    bool: {"type": "boolean"},
    int: {"type": "integer"},
    float: {"type": "number"},
    types.NoneType: {"type": "null"},
}


class Components:
    """Builds JSON Schemas, and collects the schemas of named types in `schemas` as OpenAPI components."""

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}

    def schema_of(self, kind: Any) -> Schema:
        """Return the schema of a type, or a reference to the schema if the type is named."""
        origin = get_origin(kind)
        arguments = get_args(kind)
        if kind in _PLAIN:
            return _PLAIN[kind]
        if origin in (Union, types.UnionType):
            return _either([self.schema_of(one) for one in arguments])
        if origin is list:
            return {"type": "array", "items": self.schema_of(arguments[0])}
        if origin is dict:
            return {"type": "object", "additionalProperties": self.schema_of(arguments[1])}
        if kind.__name__ not in self.schemas:
            self.schemas[kind.__name__] = {}  # placeholder, because the type may be recursive
            self.schemas[kind.__name__] = self._named(kind)
        return {"$ref": f"{_REF_PREFIX}{kind.__name__}"}

    def with_unique_titles(self) -> dict[str, Schema]:
        """Return `schemas` with unique titles. A schema whose title is not unique gets its component name as title.

        For example, if `A.Item` and `B.Item` both have the title "Item", they get the titles "A.Item" and "B.Item".
        Generators of API clients name their classes after the titles, and drop a class whose name is taken.
        """
        title_counts = Counter(schema.get("title", name) for name, schema in self.schemas.items())
        titled = {}
        for name, schema in self.schemas.items():
            is_title_shared = title_counts[schema.get("title", name)] > 1
            titled[name] = schema | {"title": name} if is_title_shared else schema
        return titled

    def _named(self, kind: Any) -> Schema:
        """Build the schema of a type that becomes a component of its own."""
        if kind is JsonDefinition:
            return self._definition()
        if get_origin(kind) is Literal:
            return {"type": "string", "enum": list(get_args(kind))}
        if is_typeddict(kind):
            return self._shape(kind)
        return self._with_parts_apart(kind.__name__, value_schema(kind, f"{_REF_PREFIX}{kind.__name__}."))

    def _shape(self, kind: Any) -> Schema:
        """Return the schema of a TypedDict. Every key counts as required unless it is marked `NotRequired`."""
        properties: dict[str, Schema] = {}
        required = []
        for key, hint in get_type_hints(kind, include_extras=True).items():
            is_required = get_origin(hint) is not NotRequired
            value_type = hint if is_required else get_args(hint)[0]  # the T of `NotRequired[T]`
            schema = self.schema_of(value_type)
            is_time = _TIME.fullmatch(key) and "string" in schema.get("type", ())
            properties[key] = schema | {"format": "date-time"} if is_time else schema
            if is_required:
                required.append(key)
        about = " ".join((kind.__doc__ or "").split())
        return {"type": "object", "description": about, "properties": properties, "required": required}

    def _definition(self) -> Schema:
        """Return the schema of a pipeline file, with its references pointing to OpenAPI components."""
        text = json.dumps(definition_schema()).replace('"#/$defs/', f'"{_REF_PREFIX}{JsonDefinition.__name__}.')
        return self._with_parts_apart(JsonDefinition.__name__, json.loads(text))

    def _with_parts_apart(self, name: str, made: Schema) -> Schema:
        """Move the nested definitions (`$defs`) of the JSON Schema `made` into separate OpenAPI components.

        Each component is named `<name>.<definition>`. Return the schema without `$defs`.
        """
        self.schemas |= {f"{name}.{part}": schema for part, schema in made.pop("$defs", {}).items()}
        return made


def _either(schemas: list[Schema]) -> Schema:
    """Return a JSON Schema that accepts any value that one of `schemas` accepts.

    The result is an `anyOf`, or the shorter `{"type": [...]}` if each schema specifies only a type.
    """
    if all(schema.keys() == {"type"} for schema in schemas):
        return {"type": [schema["type"] for schema in schemas]}
    return {"anyOf": schemas}

"""Generates the JSON Schema of value classes and request bodies for the OpenAPI document.

msgspec's schema generator is not used, because it would give the schemas different names, and API clients that were
generated from the document depend on those names.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import EnumType
from inspect import cleandoc
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

from msgspec import NODEFAULT, Meta

from pistage.core import codec
from pistage.validation import Model
from pistage.value import Tagged, default_of, fields

Schema = dict[str, Any]

_PLAIN: Final = {str: "string", bool: "boolean", int: "integer", float: "number", NoneType: "null"}
_KEYWORDS: Final = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}
#: For each JSON type, the suffix of the keywords that limit its size, as in `minLength` and `maxItems`.
_COUNTED: Final = {"string": "Length", "array": "Items", "object": "Properties"}


def value_schema(kind: Any, place: str) -> Schema:
    """Return the JSON Schema of the class `kind`.

    The schemas of nested classes are under `$defs`. `place` is the prefix for the `$ref` links to them.
    """
    maker = _Maker(place)
    return maker.of_class(kind) | {"$defs": maker.parts}


class _Maker:
    """Builds the schema of a class, and collects the schemas of the classes nested in it in `parts`."""

    def __init__(self, place: str) -> None:
        self._place = place
        self.parts: dict[str, Schema] = {}

    def of_class(self, kind: Any) -> Schema:
        head: Schema = {"title": kind.__name__}
        if kind.__doc__:
            head["description"] = cleandoc(kind.__doc__)
        if isinstance(kind, EnumType):
            return head | {"type": "string", "enum": list(map(str, kind))}
        properties = {
            one.encode_name: self._of_field(kind, one.name, one.type, one.encode_name) for one in fields(kind)
        }
        required = [one.encode_name for one in fields(kind) if one.required]
        if issubclass(kind, Tagged):
            # A base class accepts the `kind` of any subclass. A class without subclasses has a fixed one.
            kinds = [one.kind for one in kind.__subclasses__()]
            tag = {"enum": kinds} if kinds else {"const": kind.kind, "default": kind.kind}
            properties = {"kind": tag | {"title": "Kind", "type": "string"}} | properties
            required = ["kind", *required] if kinds else required
        closed = {"additionalProperties": False} if kind.__struct_config__.forbid_unknown_fields else {}
        schema = head | closed | {"type": "object", "properties": properties}
        if required:
            schema["required"] = required
        return schema

    def _of_field(self, kind: Any, name: str, hint: Any, key: str) -> Schema:
        schema = self._of(hint)
        default = default_of(kind, name)
        first_alternative = schema["anyOf"][0] if "anyOf" in schema else schema
        if "$ref" not in first_alternative:  # a referenced class has a title of its own
            schema["title"] = key.replace("_", " ").title()
        # Omit the default of a nested body. A client that sent it would reset values that it meant to leave unchanged.
        if default is NODEFAULT or isinstance(default, Model):
            return schema
        if default == "" and schema.get("minLength"):  # it stands for an absent key, and a client must not send it
            return schema
        return schema | {"default": codec.to_jsonable(hint, default)}

    def _of(self, hint: Any) -> Schema:  # noqa: PLR0911 - one branch per kind of type
        origin = get_origin(hint)
        parts = get_args(hint)
        if origin is Annotated:
            return _with_limits(self._of(parts[0]), [one for one in parts if isinstance(one, Meta)])
        if origin is Literal:
            return {"type": "string", "enum": list(parts)}
        if origin in (Union, UnionType):
            return self._of_union(parts)
        if origin is tuple and parts[-1] is not ...:
            items = {"prefixItems": list(map(self._of, parts)), "minItems": len(parts), "maxItems": len(parts)}
            return {"type": "array"} | items
        if origin in (list, tuple):
            return {"type": "array", "items": self._of(parts[0])}
        if origin in (dict, Mapping):
            key_schema = self._of(parts[0])
            names = {} if key_schema == {"type": "string"} else {"propertyNames": key_schema}
            values = self._of(parts[1]) or True  # `true` stands for the empty schema, which accepts anything
            return {"type": "object", "additionalProperties": values} | names
        if hint is Any or hint in _PLAIN:
            return {} if hint is Any else {"type": _PLAIN[hint]}
        if hint.__name__ not in self.parts:
            self.parts[hint.__name__] = {}  # placeholder, because the type may be recursive
            self.parts[hint.__name__] = self.of_class(hint)
        return {"$ref": self._place + hint.__name__}

    def _of_union(self, members: tuple[Any, ...]) -> Schema:
        if not all(hasattr(one, "kind") and issubclass(one, Tagged) for one in members):
            return {"anyOf": list(map(self._of, members))}
        # Classes that differ only in their `kind` share the schema of their base class.
        places = {one.kind: self._of(one if one.__base__ is Tagged else one.__base__)["$ref"] for one in members}
        either = [{"$ref": place} for place in dict.fromkeys(places.values())]
        if len(either) == 1:
            return either[0]
        return {"oneOf": either, "discriminator": {"propertyName": "kind", "mapping": places}}


def _with_limits(schema: Schema, notes: list[Meta]) -> Schema:
    """Return `schema` with the constraints of msgspec's `Meta` annotations as JSON Schema keywords."""
    for meta in notes:
        counted = _COUNTED.get(schema.get("type", ""))
        keywords = {keyword: getattr(meta, name) for name, keyword in _KEYWORDS.items()}
        keywords |= {f"min{counted}": meta.min_length, f"max{counted}": meta.max_length, "pattern": meta.pattern}
        schema = dict(meta.extra_json_schema or schema)
        schema |= {keyword: limit for keyword, limit in keywords.items() if limit is not None}
    return schema

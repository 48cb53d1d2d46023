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
#: The JSON Schema keyword for each numeric limit of msgspec's `Meta`.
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
        """Return the schema of the class `kind`, which is an enum or a class with fields."""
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
            # The JSON of a `Tagged` class has a key "kind", the tag, which says which class it is.
            subclass_tags = [subclass.kind for subclass in kind.__subclasses__()]
            tag_schema: Schema
            if subclass_tags:  # a base class stands for any of its subclasses
                tag_schema = {"enum": subclass_tags}
                required = ["kind", *required]
            else:
                tag_schema = {"const": kind.kind, "default": kind.kind}
            properties = {"kind": tag_schema | {"title": "Kind", "type": "string"}} | properties
        closed = {"additionalProperties": False} if kind.__struct_config__.forbid_unknown_fields else {}
        schema = head | closed | {"type": "object", "properties": properties}
        if required:
            schema["required"] = required
        return schema

    def _of_field(self, kind: Any, name: str, hint: Any, key: str) -> Schema:
        """Return the schema of the field `name` of the class `kind`. `hint` is its type, and `key` its name in JSON."""
        schema = self._of(hint)
        default = default_of(kind, name)
        first_alternative = schema["anyOf"][0] if "anyOf" in schema else schema
        if "$ref" not in first_alternative:  # a referenced class has a title of its own
            schema["title"] = key.replace("_", " ").title()
        # Omit the default of a nested body. A client that sent it would reset values that it meant to leave unchanged.
        if default is NODEFAULT or isinstance(default, Model):
            return schema
        # If the schema forbids "", that default only stands for an absent key, and a client must not send it.
        if default == "" and schema.get("minLength"):
            return schema
        return schema | {"default": codec.to_jsonable(hint, default)}

    def _of(self, hint: Any) -> Schema:  # noqa: PLR0911 - one branch per kind of type
        """Return the schema of a type. For `list[int]`, `origin` is `list` and `parts` is `(int,)`."""
        origin = get_origin(hint)
        parts = get_args(hint)
        if origin is Annotated:
            return _with_limits(self._of(parts[0]), [one for one in parts if isinstance(one, Meta)])
        if origin is Literal:
            return {"type": "string", "enum": list(parts)}
        if origin in (Union, UnionType):
            return self._of_union(parts)
        if origin is tuple and parts[-1] is not ...:  # a fixed length, unlike `tuple[int, ...]`
            items = {"prefixItems": list(map(self._of, parts)), "minItems": len(parts), "maxItems": len(parts)}
            return {"type": "array"} | items
        if origin in (list, tuple):
            return {"type": "array", "items": self._of(parts[0])}
        if origin in (dict, Mapping):
            return self._of_mapping(key_type=parts[0], value_type=parts[1])
        if hint is Any or hint in _PLAIN:
            return {} if hint is Any else {"type": _PLAIN[hint]}
        if hint.__name__ not in self.parts:
            self.parts[hint.__name__] = {}  # placeholder, because the type may be recursive
            self.parts[hint.__name__] = self.of_class(hint)
        return {"$ref": self._place + hint.__name__}

    def _of_mapping(self, key_type: Any, value_type: Any) -> Schema:
        key_schema = self._of(key_type)
        names = {} if key_schema == {"type": "string"} else {"propertyNames": key_schema}
        values = self._of(value_type) or True  # `true` stands for the empty schema, which accepts anything
        return {"type": "object", "additionalProperties": values} | names

    def _of_union(self, members: tuple[Any, ...]) -> Schema:
        """Return the schema of a union. In a union of `Tagged` classes, the key "kind" selects the member."""
        if not all(hasattr(one, "kind") and issubclass(one, Tagged) for one in members):
            return {"anyOf": list(map(self._of, members))}
        references_by_tag = {}
        for member in members:
            # Classes with a common base class below `Tagged` differ only in their tag, and share the base's schema.
            described_class = member if member.__base__ is Tagged else member.__base__
            references_by_tag[member.kind] = self._of(described_class)["$ref"]
        alternatives = [{"$ref": reference} for reference in dict.fromkeys(references_by_tag.values())]
        if len(alternatives) == 1:
            return alternatives[0]
        return {"oneOf": alternatives, "discriminator": {"propertyName": "kind", "mapping": references_by_tag}}


def _with_limits(schema: Schema, notes: list[Meta]) -> Schema:
    """Return `schema` with the constraints of msgspec's `Meta` annotations as JSON Schema keywords."""
    for meta in notes:
        counted = _COUNTED.get(schema.get("type", ""))  # None for a type without a size, which has no such limits
        keywords = {keyword: getattr(meta, name) for name, keyword in _KEYWORDS.items()}
        keywords |= {f"min{counted}": meta.min_length, f"max{counted}": meta.max_length, "pattern": meta.pattern}
        schema = dict(meta.extra_json_schema or schema)  # an explicit schema replaces the generated one
        schema |= {keyword: limit for keyword, limit in keywords.items() if limit is not None}
    return schema

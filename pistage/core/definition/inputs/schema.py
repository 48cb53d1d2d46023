"""Export of a pipeline's inputs as JSON Schema (2020-12), from which a form can be generated.

`check_inputs` accepts everything that the schema accepts, except for size limits and for patterns that RE2 interprets
differently from ECMA-262. It also accepts more, since it converts strings to numbers, booleans and lists.
"""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core import limits
from pistage.core.definition.inputs.declaration import VERSION_PATTERN, Input, InputDomain, Inputs, InputType
from pistage.core.definition.templates.values import Number, Value

_DIALECT = "https://json-schema.org/draft/2020-12/schema"
_TYPES = {InputType.ENUM: "string", InputType.DATE: "string", InputType.VERSION: "string", InputType.LIST: "array"}


def schema_of(name: str, description: str, inputs: Inputs | None) -> dict[str, object]:
    """Return the JSON Schema of a pipeline's inputs. It allows any object if no inputs are declared."""
    schema: dict[str, object] = {"$schema": _DIALECT, "title": name}
    if description:
        schema["description"] = description
    schema["type"] = "object"
    if inputs is None:
        return schema | {"additionalProperties": True}
    schema["properties"] = {one.name: _property(one) for one in inputs.entries.values()}
    schema["required"] = [one.name for one in inputs.entries.values() if one.is_required]
    return schema | {"additionalProperties": False}


def _property(one: Input) -> dict[str, object]:
    about = {"title": one.title, "description": one.description}
    schema = {key: text for key, text in about.items() if text} | _values(one.domain)
    if one.is_secret:
        schema |= {"writeOnly": True, "format": "password"}
    return schema if one.default is None or one.is_secret else schema | {"default": _plain(one.default)}


def _values(domain: InputDomain) -> dict[str, object]:
    schema: dict[str, object] = {"type": _TYPES.get(domain.type, domain.type.value)}
    if domain.type is InputType.DATE:
        schema["format"] = "date"
    if domain.type is InputType.VERSION:
        schema |= {"format": "version", "pattern": VERSION_PATTERN}
    if domain.options:
        schema["enum"] = [_plain(option) for option in domain.options]
    if domain.pattern is not None:
        schema["pattern"] = domain.pattern.text
    if domain.type is InputType.LIST:
        schema["items"] = _values(domain.items or InputDomain())
        most = limits.INPUT_ITEMS_MAX if domain.length_max is None else domain.length_max
        bounds: dict[str, object] = {"minItems": domain.length_min, "maxItems": most}
    else:
        bounds = {
            "minimum": _plain(domain.least),
            "maximum": _plain(domain.most),
            "minLength": domain.length_min,
            "maxLength": domain.length_max,
        }
    return schema | {key: bound for key, bound in bounds.items() if bound is not None}


def _plain(value: Value) -> object:
    match value:
        case Number():
            return value.value
        case str() | bool() | None:
            return value
        case Sequence():
            return [_plain(item) for item in value]
        case _:
            return value

"""The tables of the keys of definitions, one for each dialect."""

from __future__ import annotations

from typing import Final

from pistage.core.definition.document.declaration import KeyPlacement, KeySpec, Schema
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.core.definition.keys.table import IGNORED, JSON, KEYS, PISTAGES
from scripts.reference.markdown import cell, code, table

_PLACES: Final = dict(zip(KeyPlacement, ("pipeline", "task", "step", "pipeline", "task", "step"), strict=True))
#: Schemas whose keys have rows, or a section, of their own.
_LISTED_APART: Final = ("step", "task", "task-step", "input")


def keys_of_definitions() -> str:
    rows = [(code(key.name), _places(key.places & PISTAGES), _meaning(key)) for key in KEYS if key.places & PISTAGES]
    return table(("Key", "Level", "Description"), *rows)


def keys_of_pipeline_json() -> str:
    """The keys of this dialect alone, then those that both have, by their places."""
    rows = []
    shared: dict[str, KeyPlacement] = {}
    for key in KEYS:
        if key.places & JSON and key.json_name:
            rows.append((code(key.json_name), _places(key.places & JSON), f"Same as `{key.name}` above."))
        elif key.places & JSON and key.places & PISTAGES:
            shared[key.name] = shared.get(key.name, key.places) | key.places
        elif key.places & JSON and key not in IGNORED:
            rows.append((code(key.name), _places(key.places), _meaning(key)))
    for places in dict.fromkeys(one & JSON for one in shared.values()):
        names = " ".join(code(name) for name, one in shared.items() if one & JSON == places)
        rows.append((names, _places(places), "Same as above."))
    return table(("Key", "Level", "Description"), *rows)


def _places(places: KeyPlacement) -> str:
    return ", ".join(_PLACES[place] for place in places)


def _meaning(key: KeySpec) -> str:
    inside = _keys_inside(key.schema)
    return " ".join(filter(None, (cell(key.help), inside and f"Keys: `{_braced(inside)}`.", key.more)))


def _keys_inside(schema: Schema) -> dict[str, Schema]:
    """The keys that the mappings in a value may have, be it one, a list of them or some by name."""
    if name := schema.get("$ref", "").rpartition("/")[2]:
        return {} if name in _LISTED_APART else _keys_inside(definition_schema()["$defs"][name])
    if "properties" in schema:
        return dict(schema["properties"])
    parts = (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties"))
    return {name: inner for part in parts if part for name, inner in _keys_inside(part).items()}


def _braced(keys: dict[str, Schema]) -> str:
    inside = {name: _keys_inside(schema) for name, schema in keys.items()}
    return "{" + ", ".join(f"{name}: {_braced(inner)}" if inner else name for name, inner in inside.items()) + "}"

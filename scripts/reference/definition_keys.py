"""The reference of pipeline keys: a section for each key, with its type, its default and an example, grouped by subject.

Keys of files, tasks and steps come from `KEYS`. Nested keys come from the JSON Schema of their parent.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeyPlacement, KeySpec, Schema
from pistage.core.definition.keys.json_schema import definition_schema
from pistage.core.definition.keys.table import IGNORED, JSON, KEYS, PISTAGES
from pistage.core.definition.readers.approvals import approve_schema
from pistage.value import Frozen
from scripts.reference.markdown import prose, table

#: The sections of the page, and their keys with the usual ones first. Every key of the YAML syntax has one subject.
SUBJECTS: Final = {
    "Structure of a pipeline": ("name", "tasks", "steps", "needs", "title", "description", "uses"),
    "Triggers and notifications": ("on", "schedule", "after", "notify"),
    "Commands and scripts": (
        *("run", "shell", "workdir", "command", "entrypoint"),
        *("script", "language", "file", "args", "stdin", "requirements"),
    ),
    "Variables and parameters": ("env", "with", "inputs", "outputs"),
    "Secrets and tokens": ("secrets", "id_tokens", "provider_token"),
    "Containers and services": ("image", "pull", "tools", "user", "services", "docker", "networks", "shm_size"),
    "Files and caches": ("checkout", "artifacts", "files", "cache", "reports", "workspace", "volumes"),
    "Conditions and result reuse": ("when", "reuse", "paths", "changed"),
    "Failures and timeouts": ("retry", "may_fail", "timeout", "run_timeout", "cleanup_timeout", "on_partition"),
    "Matrix builds and test splitting": ("matrix", "max_parallel", "fail_fast", "split"),
    "Actions and plugins": ("dep", "call", "from", "async", "effects", "settings"),
    "Image builds": ("build", "publish"),
    "Deployments and waits": ("deploys", "retires", "approve", "wait"),
    "Agents and queues": ("agent", "resources", "concurrency", "priority", "queue", "queue_timeout"),
    "Imported pipelines": ("compat", "todo"),
}
_PLACES: Final = dict(zip(KeyPlacement, ("pipeline", "task", "step", "pipeline", "task", "step"), strict=True))
#: Schemas whose keys are in `KEYS`.
_LISTED_APART: Final = ("step", "task", "task-step")
#: Services share the schema of `resources`, but `lint` refuses this key.
_REFUSED: Final = ("services", "resources", "gpus")
#: The types that the schema expresses as a string or number with a pattern.
_MEASURES: Final = {
    schemas.duration()["pattern"]: "duration",
    schemas.lasting()["pattern"]: "duration, `forever`",
    approve_schema()["properties"]["timeout"]["pattern"]: "duration",
    schemas.size()["pattern"]: "size",
    schemas.cores()["pattern"]: "number of CPUs",
    schemas.count(1)["pattern"]: "integer",
    schemas.number(1)["pattern"]: "number",
}
_INLINE_CHARS_MAX: Final = 40
#: Strings that need no quotes in YAML, even inside brackets.
_PLAIN: Final = re.compile(r"(?!(?:true|false|null|[\d.]+)$)[\w./~][\w./=-]*(?:[ :][\w./=-]+)*")


class NestedKey(Frozen):
    """A key inside the value of another key, such as `limit` in `retry`."""

    path: tuple[str, ...]
    schema: Schema
    is_required: bool


def keys_of_definitions() -> str:
    """Return an index by subject and one by level, then the keys of the YAML syntax in a section for each subject."""
    keys = sorted((key for key in KEYS if key.places & PISTAGES), key=lambda key: key.name)
    by_subject = [(f"[{subject}](#{anchor_of(subject)})", _links(names)) for subject, names in SUBJECTS.items()]
    by_level = [(_PLACES[place], _links(key.name for key in keys if place in key.places)) for place in PISTAGES]
    parts = [
        table(("Subject", "Keys"), *by_subject),
        "The next table lists the keys that each level of a file accepts, in alphabetical order.",
        table(("Level", "Keys"), *by_level),
    ]
    for subject, names in SUBJECTS.items():
        parts.append(f"## {subject}")
        for name in names:
            parts += _sections_of(name, [key for key in keys if key.name == name])
    return "\n\n".join(parts)


def keys_of_pipeline_json() -> str:
    """Return an index of the keys that both formats share, then the keys that only pipeline JSON has."""
    shared = sorted((key for key in KEYS if key.places & JSON and key.places & PISTAGES), key=lambda key: key.name)
    index = [
        (
            _PLACES[place],
            ", ".join(f"[`{key.json_name or key.name}`](#{key.name})" for key in shared if place in key.places),
        )
        for place in JSON
    ]
    parts = [table(("Level", "Keys with the same meaning as above"), *index)]
    for key in sorted(KEYS, key=lambda key: key.name):
        if not key.places & PISTAGES and key not in IGNORED:
            parts += [f"### `{key.name}` (JSON)", _section(key, JSON)]
    return "\n\n".join(parts)


def nested_keys(key: KeySpec) -> list[NestedKey]:
    """Return the documented keys inside the value of `key`, at any depth. A repeated mapping is listed once."""
    seen: list[Schema] = []

    def walk(schema: Schema, path: tuple[str, ...]) -> Iterator[NestedKey]:
        schema = _resolved(schema, within=key.name)
        if (properties := schema.get("properties", {})) not in seen:
            seen.append(properties)
            for name, inner in properties.items():
                is_spelling = inner in list(properties.values())[: list(properties).index(name)]
                if "description" in inner and not is_spelling and (*path, name) != _REFUSED:
                    yield NestedKey(path=(*path, name), schema=inner, is_required=name in schema.get("required", ()))
                    if (*path, name) != ("inputs", "items"):  # items have the keys of an input
                        yield from walk(inner, (*path, name))
        for part in (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties")):
            if part:
                yield from walk(part, path)

    return list({one.path: one for one in walk(key.schema, (key.name,))}.values())


def type_of(schema: Schema) -> str:
    """Describe the values that a schema accepts, such as "string or list"."""
    *others, last = dict.fromkeys(", ".join(_types(schema)).split(", "))
    return f"{', '.join(others)} or {last}" if others else last or "any"


def yaml_of(name: str, value: Any, indent: str = "") -> str:
    """Write a key and its value as YAML, on several lines if the value is long."""
    if isinstance(value, str) and "\n" in value:
        return "\n".join([f"{indent}{name}: |", *(f"{indent}  {line}" for line in value.splitlines())])
    if len(_inline(value)) > _INLINE_CHARS_MAX and isinstance(value, dict):
        return "\n".join([f"{indent}{name}:", *(yaml_of(*entry, indent=f"{indent}  ") for entry in value.items())])
    return f"{indent}{name}: {_inline(value)}"


def anchor_of(subject: str) -> str:
    """Return the anchor that GitHub and MkDocs give the heading of a subject."""
    return subject.lower().replace(" ", "-")


def _sections_of(name: str, meanings: list[KeySpec]) -> Iterator[str]:
    """Yield the heading of a key, its meaning at each level, and its nested keys."""
    yield f"### `{name}`"
    yield from (_section(key, PISTAGES) for key in meanings)
    nested = {one.path: one for key in reversed(meanings) for one in nested_keys(key)}
    yield from (_nested_section(nested[path]) for path in sorted(nested))


def _section(key: KeySpec, dialect: KeyPlacement) -> str:
    levels = ", ".join(_PLACES[place] for place in key.places & dialect)
    default = key.default_text or ("none" if key.default is None else f"`{_inline(key.default)}`")
    facts = f"**Level:** {levels}. **Type:** {type_of(key.schema)}. **Default:** {default}."
    if dialect == JSON:
        example = f"```json\n{json.dumps({key.name: key.example})}\n```"
    else:
        example = f"```yaml\n{yaml_of(key.name, key.example)}\n```"
    return f"{prose(key.help)} {key.more}".rstrip() + f"\n\n{facts}\n\n{example}"


def _nested_section(key: NestedKey) -> str:
    help_text, _, default = key.schema["description"].partition(" Default: ")
    if "default" in key.schema:
        default = f"`{_inline(key.schema['default'])}`."
    facts = "**Required.**" if key.is_required else f"**Default:** {default or 'none.'}"
    example = f"**Example:** `{key.path[-1]}: {_inline(key.schema['examples'][0])}`"
    return f"#### `{'.'.join(key.path)}`\n\n{prose(help_text)}\n\n**Type:** {type_of(key.schema)}. {facts} {example}"


def _links(names: Iterable[str]) -> str:
    return ", ".join(f"[`{name}`](#{name})" for name in names)


def _resolved(schema: Schema, within: str = "") -> Schema:
    """Follow a reference, unless the keys of its target are described elsewhere than under the key `within`."""
    name = schema.get("$ref", "").rpartition("/")[2]
    if name in _LISTED_APART or (name == "input" and within != "inputs"):
        return {"type": "object"}
    return dict(definition_schema()["$defs"][name]) if name else schema


def _types(schema: Schema) -> Iterator[str]:
    schema = _resolved(schema)
    for part in schema.get("anyOf", ()):
        if part.get("pattern") != schemas.choice((), may_render=True)["anyOf"][-1]["pattern"]:  # a template
            yield from _types(part)
    if "enum" in schema:
        yield from (f"`{_inline(one)}`" for one in schema["enum"] if one is not None)
        return
    kinds = [schema["type"]] if isinstance(schema.get("type"), str) else schema.get("type", [])
    measure = _MEASURES.get(schema.get("pattern"))
    is_scalar = set(schemas.SCALARS) <= set(kinds)
    for kind in kinds:
        match kind:
            case "string" | "number" | "integer" if measure:
                yield measure
            case "string" | "number" | "boolean" if is_scalar:
                yield "scalar"
            case "number" if "string" in kinds:
                pass  # a string that looks like a number needs no quotes
            case "array":
                items = type_of(schema.get("items", {}))
                yield f"list of {items}s" if items in {"string", "scalar", "mapping"} else "list"
            case "object":
                yield "mapping"
            case _ if kind != "null":
                yield kind


def _inline(value: Any) -> str:
    match value:
        case dict():
            return "{" + ", ".join(f"{name}: {_inline(item)}" for name, item in value.items()) + "}"
        case list():
            return f"[{', '.join(map(_inline, value))}]"
        case str() if _PLAIN.fullmatch(value):
            return value
        case str() if "'" not in value:
            return f"'{value}'"
        case _:
            return json.dumps(value)

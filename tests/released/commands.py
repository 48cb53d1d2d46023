"""Records fields: `PYTHONPATH=RELEASE PYTHON tests/released/commands.py >tests/released/commands-NAME.txt`.

The record lists every field of every Raft command. RELEASE is a checkout of the release, and PYTHON is the interpreter
of a virtual environment with its dependencies.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from pistage.core.commands import Command


def fields() -> set[str]:
    """Return the path of every field, starting with the command's `kind`, such as `submit_run.plan.tasks.name`."""
    schema = msgspec.json.schema(Command)
    return set(_below(schema, "", schema["$defs"], frozenset()))


def _below(node: dict[str, Any], path: str, types: dict[str, Any], above: frozenset[str]) -> Iterator[str]:
    if reference := node.get("$ref"):
        name = reference.rpartition("/")[2]
        family = "Block" if name.endswith("Block") else name
        if family not in above:  # types can be recursive
            yield from _below(types[name], path, types, above | {family})
        return
    several = [one for key in ("anyOf", "oneOf", "prefixItems") for one in node.get(key, ())]
    for inner in (*several, node.get("items"), node.get("additionalProperties")):
        if isinstance(inner, dict):
            yield from _below(inner, path, types, above)
    properties = node.get("properties", {})
    kinds = properties.get("kind", {}).get("enum", ())
    # The records have one class for both kinds of blocks, so blocks get no `[kind]` suffix.
    if len(kinds) == 1 and "children" not in properties:
        path = f"{path}[{kinds[0]}]" if path else kinds[0]
    for name, value in properties.items():
        if name != "kind":
            yield f"{path}.{name}"
            yield from _below(value, f"{path}.{name}", types, above)


if __name__ == "__main__":
    print("\n".join(sorted(fields())))

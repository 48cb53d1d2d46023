"""The fields of all commands: `PYTHONPATH=RELEASE PYTHON tests/released/commands.py >tests/released/commands-NAME.txt`.

RELEASE is a checkout of it, PYTHON that of a virtual environment with its dependencies.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from pistage.core.commands import Command


def fields() -> set[str]:
    """Every field by its path from the `kind` of the command on, such as `submit_run.plan.tasks.name`."""
    schema = msgspec.json.schema(Command)
    return set(_below(schema, "", schema["$defs"], frozenset()))


def _below(node: dict[str, Any], path: str, types: dict[str, Any], above: frozenset[str]) -> Iterator[str]:
    if reference := node.get("$ref"):
        name = reference.rpartition("/")[2]
        family = "Block" if name.endswith("Block") else name
        if family not in above:  # a type may hold others of its own
            yield from _below(types[name], path, types, above | {family})
        return
    several = [one for key in ("anyOf", "oneOf", "prefixItems") for one in node.get(key, ())]
    for inner in (*several, node.get("items"), node.get("additionalProperties")):
        if isinstance(inner, dict):
            yield from _below(inner, path, types, above)
    properties = node.get("properties", {})
    kinds = properties.get("kind", {}).get("enum", ())
    if len(kinds) == 1 and "children" not in properties:  # the records have one class for both kinds of blocks
        path = f"{path}[{kinds[0]}]" if path else kinds[0]
    for name, value in properties.items():
        if name != "kind":
            yield f"{path}.{name}"
            yield from _below(value, f"{path}.{name}", types, above)


if __name__ == "__main__":
    print("\n".join(sorted(fields())))

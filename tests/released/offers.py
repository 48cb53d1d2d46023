"""Records the public interface: `PYTHON tests/released/offers.py >tests/released/offers-NAME.json`.

The record has the CLI commands, the Python client and the configuration keys, but not the routes. PYTHON is the
interpreter of the virtual environment in which the release is installed.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import subprocess
import sys
from typing import Any, is_typeddict

import click

from pistage import client
from pistage.cli import root


def offers() -> dict[str, dict[str, Any]]:
    """Return the CLI commands, client members and configuration keys, each with the options that it accepts."""
    return {"commands": commands(), "client": members_of_client(), "configuration": configuration()}


def commands() -> dict[str, Any]:
    """Return each CLI command with its options and their choices."""
    found: dict[str, Any] = {}

    def look(command: click.Command, path: str) -> None:
        context = click.Context(command)
        if isinstance(command, click.Group):
            for name in [*command.list_commands(context), *getattr(command, "aliases", ())]:
                inner = command.get_command(context, name)
                assert inner is not None
                look(inner, f"{path} {name}".strip())
        found[path or "pistage"] = {
            spelling: list(map(str, getattr(parameter.type, "choices", ())))
            for parameter in command.params
            for spelling in (
                [*parameter.opts, *parameter.secondary_opts] if isinstance(parameter, click.Option) else []
            )
        }

    look(root.cli, "")
    return found


def members_of_client() -> dict[str, Any]:
    """Return the parameters of each public callable in `pistage.client`, and the fields of its value types."""
    found: dict[str, Any] = {}
    for name in client.__all__:
        thing = getattr(client, name)
        if is_typeddict(thing) or dataclasses.is_dataclass(thing):
            found[f"{name} fields"] = dict.fromkeys(thing.__annotations__, "")
        if is_typeddict(thing):
            continue
        found[name] = parameters(thing)
        for member, value in inspect.getmembers(thing if inspect.isclass(thing) else None):
            if not member.startswith("_") and callable(value):
                found[f"{name}.{member}"] = parameters(value)
    return found


def parameters(thing: Any) -> dict[str, str]:
    """Return the kind of each parameter, and whether it is optional."""
    return {
        name: f"{parameter.kind.name.lower()}{'' if parameter.default is parameter.empty else ', optional'}"
        for name, parameter in inspect.signature(thing).parameters.items()
        if name != "self"
    }


def configuration() -> dict[str, list[str]]:
    """Return the configuration keys of each role."""
    return {role: sorted(_keys("--role", role)) for role in ("master", "agent")} | {"client": sorted(_keys())}


def _keys(*flags: str) -> list[str]:
    command = [sys.executable, "-m", "pistage", "config", *flags, "-o", "json"]
    said = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return [row["key"] for row in said]


if __name__ == "__main__":
    json.dump(offers(), sys.stdout, indent=1, sort_keys=True)

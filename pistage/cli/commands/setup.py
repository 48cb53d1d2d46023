"""The `config`, `completion`, `systemd` and `version` commands, which help to set up Pistage on a machine."""

from __future__ import annotations

import platform
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
lazy from click.shell_completion import get_completion_class

from pistage import __version__
from pistage.cli.arguments import options
from pistage.cli.screen import stdio, terminal
from pistage.config.layers import load
from pistage.config.services import AgentConfig, MasterConfig, as_written
lazy from pistage.predefined import deployment_file


@click.command(
    "config",
    help="""Show all configuration keys, their values and where each value comes from.

    In order of precedence: flags, environment variables (PISTAGE_<KEY>), the configuration file, defaults.
    """,
)
@click.option("--role", type=click.Choice(options.ROLES), default="client", help="Role whose keys to show.")
@options.config_file_option
@options.keys_as_options("client", "master", "agent")
@stdio.format_option("table", "json", "yaml")
def config_verb(role: str, config_file: Path | None, flags: Mapping[str, object], fmt: str) -> None:
    section = options.config_class_of(role)
    known = {key: value for key, value in flags.items() if key in section.model_fields}
    stray = [key for key, value in flags.items() if value is not None and key not in known]
    if stray:
        raise click.UsageError(f"--{stray[0].replace('_', '-')} is not a setting of the {role}; see --role")
    settings, origins = _resolved(role, config_file, known)
    items = [
        {
            "key": key,
            "value": _printable(key, getattr(settings, key)),
            "origin": origins[key],
            "about": field.description or "",
        }
        for key, field in section.model_fields.items()
    ]
    columns: dict[str, stdio.Cell] = {
        "KEY": lambda item: str(item["key"]),
        "VALUE": lambda item: _text(as_written(section, item["key"], item["value"])),
        "ORIGIN": lambda item: str(item["origin"]),
        "DESCRIPTION": lambda item: str(item["about"]),
    }
    stdio.print_items(items, columns, fmt=fmt, name="key")


def _resolved(role: str, file: Path | None, flags: Mapping[str, object]) -> tuple[Any, Mapping[str, str]]:
    """Load a role's settings, and return them with the origin of each key's value."""
    match role:
        case "master":
            master = load(MasterConfig, flags=flags, file=file)
            return master.settings, master.origins
        case "agent":
            agent = load(AgentConfig, flags=flags, file=file)
            return agent.settings, agent.origins
        case _:
            client = options.load_client(file, flags)
            return client.settings, client.origins


def _printable(key: str, value: Any) -> Any:
    """Convert the value of the setting `key` to plain data, with credentials masked."""
    if key == "token" and value is not None:
        return "***"
    if key == "step_defaults":  # the values may contain passwords
        return value.model_dump(mode="json", exclude_none=True) | {"env": dict.fromkeys(value.env, "***")}
    return _plain(value)


def _plain(value: Any) -> Any:
    """Convert paths, models and tuples to data that JSON and YAML can hold."""
    if isinstance(value, Path):
        return str(value)
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", exclude_none=True)
    if isinstance(value, dict):  # the values may be pydantic models
        return {name: _plain(one) for name, one in value.items()}
    return list(value) if isinstance(value, tuple) else value


def _text(value: Any) -> str:
    match value:
        case None | "":
            return "-"
        case bool():
            return str(value).lower()
        case list():
            return ",".join(value) or "-"
        case dict():
            return ",".join(f"{key}={item}" for key, item in value.items()) or "-"
        case _:
            return str(value)


_WHERE = {
    "bash": 'eval "$(pistage completion bash)"  # in ~/.bashrc',
    "zsh": 'eval "$(pistage completion zsh)"  # in ~/.zshrc',
    "fish": "pistage completion fish > ~/.config/fish/completions/pistage.fish",
}


@click.command(
    "completion", help="Print the completion script for a shell. On a terminal, also show how to install it."
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion_verb(shell: str) -> None:
    root = click.get_current_context().find_root().command
    script = get_completion_class(shell)
    assert script is not None
    if sys.stdout.isatty():  # a user is reading the script, rather than a shell evaluating it
        stdio.print_message(f"to install it: {_WHERE[shell]}")
    terminal.echo(script(root, {}, "pistage", "_PISTAGE_COMPLETE").source())


_UNITS = {"master": "pistage-master.service", "agent": "pistage-agent.service", "oci": "pistage-agent-oci.conf"}


@click.command(
    "systemd",
    help="""Print the systemd unit of a master or an agent. The first line says where to install it.

    `oci` prints a drop-in file for an agent that uses the oci runtime.
    """,
)
@click.argument("unit", type=click.Choice(list(_UNITS)))
def systemd_verb(unit: str) -> None:
    terminal.echo(deployment_file(_UNITS[unit]).rstrip("\n"))


@click.command("version", help="Print the version.")
@stdio.format_option("name", "json", "yaml")
def version_verb(fmt: str) -> None:
    if fmt == "name":
        terminal.echo(__version__)
        return
    value = {"version": __version__, "python": platform.python_version(), "platform": platform.platform()}
    stdio.print_value(value, fmt=fmt)

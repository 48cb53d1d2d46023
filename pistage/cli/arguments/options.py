"""Options shared by CLI commands.

Options for settings are generated from the configuration keys, so a key, its environment variable and its flag always
agree.
"""

from __future__ import annotations

import functools
import os
import typing
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli.arguments.leading_options import reject_missing_value
from pistage.cli.arguments.parsed import ParsedParamType
from pistage.cli.arguments.suggested_commands import choose_project
from pistage.config.client import ClientConfig
from pistage.config.layers import load
lazy from pistage.config.saved_tokens import with_login
lazy from pistage.config.services import AgentConfig, MasterConfig
lazy from pistage.core.values.durations import seconds_of

if TYPE_CHECKING:
    from pistage.config.layers import Config

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]
ROLES: Final = ("client", "master", "agent")


class ConnectionOption(click.Option):
    """A connection option such as `--server`, documented once in `pistage --help` instead of for each command.

    Unlike a hidden option, it still appears in shell completion and in suggestions.
    """

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        if self.name != "server":  # the help line of `--server` stands for all connection options
            return None
        return ("--server, --project, ...", "Connection options; see `pistage --help`.")

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        reject_missing_value(ctx, self, value)
        return super().type_cast_value(ctx, value)


def config_class_of(role: str) -> type[MasterConfig] | type[AgentConfig] | type[ClientConfig]:
    """Return the configuration class for a role: client, master or agent."""
    if role == "client":
        return ClientConfig
    return MasterConfig if role == "master" else AgentConfig


def keys_as_options(
    *sections: str, renamed: Mapping[str, str] | None = None, kind: type[click.Option] = click.Option
) -> Decorator:
    """Return a decorator that adds a command-line flag for each key in the given configuration sections.

    The command receives all values in one mapping, `flags`, with None for omitted flags. `renamed` maps a key to a
    different flag name, for a command that already has another flag with the default name.
    """
    fields: dict[str, Any] = {}
    owners: dict[str, list[str]] = {}  # the sections that have each key
    for section in sections:
        for key, field in config_class_of(section).model_fields.items():
            fields.setdefault(key, field)
            owners.setdefault(key, []).append(section)

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def collected(*args: Any, **kwargs: Any) -> Any:
            return function(*args, flags={key: kwargs.pop(key) for key in fields}, **kwargs)

        decorated: Callable[..., Any] = collected
        for key, field in reversed(fields.items()):  # `--help` shows the option that was added last at the top
            is_in_all_sections = len(owners[key]) >= len(sections)
            note = "" if is_in_all_sections else f" ({owners[key][0]} only)"
            flag = (renamed or {}).get(key, f"--{key.replace('_', '-')}")
            decorated = _option(flag, key, field, f"{field.description}{note}", kind)(decorated)
        return decorated

    return decorate


def client_options(
    function: Callable[..., Any], *, has_login: bool = True, renamed: Mapping[str, str] | None = None
) -> Callable[..., Any]:
    """Add the connection options to a command, which receives the resolved client configuration as `config`."""

    @functools.wraps(function)
    def resolved(*args: Any, config_file: Path | None, flags: Mapping[str, object], **kwargs: Any) -> Any:
        config = load_client(config_file, flags, has_login=has_login)
        choose_project(config.settings.project if flags.get("project") else None)
        return function(*args, config=config, **kwargs)

    add_flags = keys_as_options("client", renamed=renamed, kind=ConnectionOption)
    return config_file_option(add_flags(resolved), kind=ConnectionOption)


def local_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the connection options to a CLI command that starts its own cluster.

    Such a command ignores the tokens that `pistage login` has saved, unlike other commands.
    """
    return client_options(function, has_login=False)


def config_file_option(function: Callable[..., Any], kind: type[click.Option] = click.Option) -> Callable[..., Any]:
    """Add the option `--config FILE`."""
    file = click.Path(dir_okay=False, path_type=Path)
    text = "Configuration file (YAML)."
    return click.option("--config", "config_file", cls=kind, type=file, metavar="FILE", help=text)(function)


def load_client(file: Path | None, flags: Mapping[str, object], *, has_login: bool = True) -> Config[ClientConfig]:
    """Load the client configuration from flags, the environment, a file and the logins saved by `pistage login`.

    `file` defaults to the user's configuration file, if it exists.
    """
    if file is None and os.path.isfile(user_config_file()):  # noqa: PTH113 - False if the directory is inaccessible
        file = user_config_file()
    config = load(ClientConfig, flags=flags, file=file)
    if not (has_login and os.access(logins_file(), os.F_OK)):
        return config
    # A saved login overrides a token from the user's own configuration file, but no token from another source.
    return with_login(config, logins_file(), weaker_origin=f"file {user_config_file()}")


def user_config_file() -> Path:
    """Return the path $XDG_CONFIG_HOME/pistage/client.yaml. The base directory defaults to ~/.config."""
    base = os.environ.get("XDG_CONFIG_HOME") or Path("~").expanduser() / ".config"
    return Path(base) / "pistage" / "client.yaml"


def logins_file() -> Path:
    """Return the file where `pistage login` saves tokens, so that it never has to edit the configuration file."""
    return user_config_file().with_name("logins.json")


def _option(flag: str, key: str, field: Any, description: str, cls: type[click.Option]) -> Decorator:
    """Return the option for one configuration key. A boolean key gets two flags, `--NAME` and `--no-NAME`."""
    if field.annotation is bool:
        return click.option(f"{flag}/--no-{flag.removeprefix('--')}", key, cls=cls, default=None, help=description)
    choices = typing.get_args(field.annotation) if typing.get_origin(field.annotation) is typing.Literal else ()
    kind = click.Choice(choices) if choices else None
    metavar = None if choices else "VALUE"
    return click.option(flag, key, cls=cls, type=kind, default=None, metavar=metavar, help=description)


def duration_option(flag: str, name: str, text: str) -> Decorator:
    """Return an option that parses a duration such as `90`, `90s`, `10m` or `1h30m` into seconds."""

    def convert(text: str) -> float:
        if (seconds := seconds_of(text.strip())) is None:
            raise ValueError(f"expected a duration such as 90s, 10m or 1h30m, got {text!r}")
        return seconds

    return click.option(flag, name, metavar="DURATION", type=ParsedParamType(convert), help=text)


def with_file_option(text: str) -> Decorator:
    """Return the repeatable option `--with-file`. The command receives the paths as `with_files`."""
    kind = click.Path(dir_okay=False, exists=True, path_type=Path)
    return click.option("--with-file", "with_files", multiple=True, type=kind, help=text)


def ref_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--branch`, `--tag` and `--commit`, which select the commit of a manual run."""
    to_add = ("--branch", "NAME", "branch"), ("--tag", "NAME", "tag"), ("--commit", "SHA", "commit of the branch")
    for flag, metavar, place in reversed(to_add):
        text = f"Run a repository's pipeline at this {place}."
        function = click.option(flag, metavar=metavar, callback=_refuse_empty, help=text)(function)
    return function


def _refuse_empty(_context: click.Context, _option: click.Parameter, value: str | None) -> str | None:
    """Reject an empty option value, which usually comes from an unset shell variable.

    Without this check, `--tag "$TAG"` could count as omitted, and a release pipeline could run on the default branch by
    accident.
    """
    if value == "":
        raise click.BadParameter("it is empty; give a value, or leave the option out")
    return value


def submission_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that set a new run's parameters (`--with`, `--with-file`) and its first task (`--from`) to a
    command.

    The command receives them as `pairs`, `with_files` and `start_node`.
    """
    to_add = (
        click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="Set a parameter; repeatable."),
        with_file_option("Parameters from a YAML or JSON file; repeatable."),
        click.option(
            "--from", "start_node", metavar="TASK", help="Start at this task; the tasks it needs are skipped."
        ),
    )
    for option in reversed(to_add):
        function = option(function)
    return function


def unset_option[F: Callable[..., Any]](resets: Mapping[str, Mapping[str, object]]) -> Callable[[F], F]:
    """Add `--unset OPTION` to a command that updates a stored object, whose omitted options keep their values.

    `resets` maps the name of each option that can be unset to the request keys that restore its default. The command
    receives the keys of the chosen options as `unset`.
    """

    def keys_of(_context: click.Context, _option: click.Parameter, names: tuple[str, ...]) -> dict[str, object]:
        return {key: value for name in names for key, value in resets[name].items()}

    return click.option(
        "--unset",
        multiple=True,
        type=click.Choice(list(resets)),
        callback=keys_of,
        help="Remove the stored value of this option; repeatable.",
    )


def with_unset(given: Mapping[str, Any], unset: Mapping[str, object]) -> dict[str, Any]:
    """Return the request keys of the `given` options together with those of `--unset`, which must be others."""
    if both := sorted(given.keys() & unset.keys()):
        raise click.UsageError(f"--unset removes {both[0]!r}, which another option sets")
    return {**given, **unset}

"""Options generated from configuration keys, so that a key, its variable and its flag always agree."""

from __future__ import annotations

import functools
import os
import typing
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.cli.arguments.parsed import Parsed
from pistage.config.client import ClientConfig
from pistage.config.layers import load

if TYPE_CHECKING:
    from pistage.config.layers import Config
    from pistage.config.services import AgentConfig, MasterConfig

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]
ROLES: Final = ("client", "master", "agent")


class ConnectionOption(click.Option):
    """An option that `pistage --help` explains once. Unlike a hidden one it is completed and suggested."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return (
            ("--server, --project, ...", "Connection options; see `pistage --help`.") if self.name == "server" else None
        )


def section_of(role: str) -> type[MasterConfig] | type[AgentConfig] | type[ClientConfig]:
    """The configuration class of a role."""
    if role == "client":
        return ClientConfig
    from pistage.config.services import AgentConfig, MasterConfig

    return MasterConfig if role == "master" else AgentConfig


def keys_as_options(
    *sections: str, renamed: Mapping[str, str] | None = None, kind: type[click.Option] = click.Option
) -> Decorator:
    """Add a flag for each key of `sections`; they arrive as one mapping `flags`, None for those not given.

    `renamed` has other flags for keys whose own flag the verb needs for something else.
    """
    fields: dict[str, Any] = {}
    owners: dict[str, list[str]] = {}
    for section in sections:
        for key, field in section_of(section).model_fields.items():
            fields.setdefault(key, field)
            owners.setdefault(key, []).append(section)

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def collected(*args: Any, **kwargs: Any) -> Any:
            return function(*args, flags={key: kwargs.pop(key) for key in fields}, **kwargs)

        decorated: Callable[..., Any] = collected
        for key, field in reversed(fields.items()):
            note = f" ({owners[key][0]} only)" if len(owners[key]) < len(sections) else ""
            flag = (renamed or {}).get(key, f"--{key.replace('_', '-')}")
            decorated = _option(flag, key, field, f"{field.description}{note}", kind)(decorated)
        return decorated

    return decorate


def client_options(
    function: Callable[..., Any], *, has_login: bool = True, renamed: Mapping[str, str] | None = None
) -> Callable[..., Any]:
    """Add the options of every verb that talks to a master; they arrive resolved, as `config`."""

    @functools.wraps(function)
    def resolved(*args: Any, config_file: Path | None, flags: Mapping[str, object], **kwargs: Any) -> Any:
        return function(*args, config=load_client(config_file, flags, has_login=has_login), **kwargs)

    return config_file_option(
        keys_as_options("client", renamed=renamed, kind=ConnectionOption)(resolved), ConnectionOption
    )


def local_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """As `client_options`, for a verb that starts a cluster: the token of a login is not for that one."""
    return client_options(function, has_login=False)


def config_file_option(function: Callable[..., Any], kind: type[click.Option] = click.Option) -> Callable[..., Any]:
    """Add the option `--config FILE`."""
    file = click.Path(dir_okay=False, path_type=Path)
    text = "Configuration file (YAML)."
    return click.option("--config", "config_file", cls=kind, type=file, metavar="FILE", help=text)(function)


def load_client(file: Path | None, flags: Mapping[str, object], *, has_login: bool = True) -> Config[ClientConfig]:
    """The client's configuration, by default from the user's own file if there is one, and from `pistage login`."""
    if file is None and os.path.isfile(user_config_file()):  # noqa: PTH113 - False if its directory is closed
        file = user_config_file()
    config = load(ClientConfig, flags=flags, file=file)
    if not (has_login and os.access(logins_file(), os.F_OK)):
        return config
    from pistage.config.saved_tokens import with_login

    return with_login(config, logins_file(), weaker_origin=f"file {user_config_file()}")


def user_config_file() -> Path:
    """The user's configuration file: $XDG_CONFIG_HOME/pistage/client.yaml, by default below ~/.config."""
    base = os.environ.get("XDG_CONFIG_HOME") or Path("~").expanduser() / ".config"
    return Path(base) / "pistage" / "client.yaml"


def logins_file() -> Path:
    """Where `pistage login` keeps tokens: beside the user's configuration file, which it never changes."""
    return user_config_file().with_name("logins.json")


def _option(flag: str, key: str, field: Any, description: str, cls: type[click.Option]) -> Decorator:
    if field.annotation is bool:
        return click.option(f"{flag}/--no-{flag[2:]}", key, cls=cls, default=None, help=description)
    choices = typing.get_args(field.annotation) if typing.get_origin(field.annotation) is typing.Literal else ()
    kind = click.Choice(choices) if choices else None
    metavar = None if choices else "VALUE"
    return click.option(flag, key, cls=cls, type=kind, default=None, metavar=metavar, help=description)


def duration_option(flag: str, name: str, text: str) -> Decorator:
    """An option for a duration in seconds, written as everywhere: `90`, `90s`, `10m`, `1h30m`."""

    def convert(text: str) -> float:
        from pistage.core.values.durations import seconds_of

        if (seconds := seconds_of(text.strip())) is None:
            raise ValueError(f"expected a duration such as 90s, 10m or 1h30m, got {text!r}")
        return seconds

    return click.option(flag, name, metavar="DURATION", type=Parsed(convert), help=text)


def with_file_option(text: str) -> Decorator:
    """Add `--with-file`; the files arrive as `with_files`."""
    kind = click.Path(dir_okay=False, exists=True, path_type=Path)
    return click.option("--with-file", "with_files", multiple=True, type=kind, help=text)


def ref_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that choose the commit of a manual run; they arrive as `branch`, `tag` and `commit`."""
    given = ("--branch", "NAME", "branch"), ("--tag", "NAME", "tag"), ("--commit", "SHA", "commit of the branch")
    for flag, metavar, place in reversed(given):
        text = f"Run a repository's pipeline at this {place}."
        function = click.option(flag, metavar=metavar, callback=_refuse_empty, help=text)(function)
    return function


def _refuse_empty(_context: click.Context, _option: click.Parameter, value: str | None) -> str | None:
    """An unset shell variable must not release the default branch."""
    if value == "":
        raise click.BadParameter("it is empty; give a value, or leave the option out")
    return value


def submission_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that go with a definition; they arrive as `pairs`, `with_files` and `start_node`."""
    given = (
        click.option("--with", "pairs", multiple=True, metavar="NAME=VALUE", help="Set a parameter; repeatable."),
        with_file_option("Parameters from a YAML or JSON file; repeatable."),
        click.option(
            "--from", "start_node", metavar="TASK", help="Start at this task; the tasks it needs are skipped."
        ),
    )
    for option in reversed(given):
        function = option(function)
    return function

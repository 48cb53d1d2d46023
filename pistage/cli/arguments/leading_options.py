"""Connection options that stand before the command, as in `pistage --server URL ps`.

A `CommandGroup` records these options while it parses its arguments, and then passes them on to the command.
Click sets `ctx.resilient_parsing` during shell completion, when an incomplete command line must raise no error.
"""

from __future__ import annotations

import functools
import itertools
from typing import Final

import click
from click.core import ParameterSource

#: Maps each connection option to the name of the parameter that receives it in a command.
CONNECTION_PARAMETERS: Final = {
    "--server": "server",
    "--project": "project",
    "--token-file": "token_file",
    "--token": "token",
    "--tls-ca": "tls_ca",
    "--data-dir": "data_dir",
    "--config": "config_file",
}
#: The key in `click.Context.meta` of the connection options that were given before the command, with their values.
#: Groups accept these options only while the key is present. `accept_options` adds it.
_GIVEN_OPTIONS: Final = "pistage.connection_options"
#: Characters at which Bash splits a word for completion: `--server=http://ci` arrives as five words.
_BASH_WORD_BREAKS: Final = ("=", ":")


def accept_options(ctx: click.Context) -> None:
    """Make the groups of this command line accept the connection options."""
    ctx.meta.setdefault(_GIVEN_OPTIONS, {})


def accepted_options(ctx: click.Context) -> list[click.Option]:
    """Return the connection options that a group accepts: all of them after `accept_options`, and otherwise none."""
    return _group_options() if _GIVEN_OPTIONS in ctx.meta else []


def passed_options(ctx: click.Context, name: str, command: click.Command, rest: list[str]) -> list[str]:
    """Return the connection options that were given before the command `name`, as arguments for that command.

    `rest` holds the command's own arguments.
    """
    given = ctx.meta.get(_GIVEN_OPTIONS)
    if not given:
        return []
    own_flags = {one.name: one.opts[0] for one in command.params if isinstance(one, click.Option)}
    arguments = []
    for flag, value in given.items():
        # The command's spelling of this option. It is usually `flag`, and None if the command lacks the option.
        own_flag = own_flags.get(CONNECTION_PARAMETERS[flag])
        if own_flag == flag:
            arguments += [flag, value]
        elif ctx.resilient_parsing or _asks_for_help(ctx, command, rest):
            continue
        elif own_flag is None:
            raise click.UsageError(f"`{ctx.command_path} {name}` does not take {flag}; leave the option out", ctx)
        else:
            # Only `forge add` renames an option: there, `--token` is the Git provider's token. A wrong guess would send
            # a token to the wrong party.
            problem = f"{flag} is ambiguous before `{ctx.command_path} {name}`"
            advice = f"after `{name}`, use {own_flag} for the Pistage token and {flag} for the Git provider's token"
            raise click.UsageError(f"{problem}; {advice}", ctx)
    return arguments


def without_leading_options(words: list[str]) -> list[str]:
    """Return a command line without the connection options at its start."""
    while words:
        flag, equals_sign, _ = words[0].partition("=")
        if flag not in CONNECTION_PARAMETERS:
            break
        words = words[1:] if equals_sign else words[2:]
    return words


def reject_missing_value(ctx: click.Context, option: click.Parameter, value: object) -> None:
    """Raise a usage error if `option` took the next connection option for its value, as after an empty shell variable.

    Otherwise the next option's value, which can be a token, would be printed as an unknown command or argument.
    """
    if ctx.resilient_parsing or not isinstance(value, str):
        return
    flag = value.partition("=")[0]
    if flag in CONNECTION_PARAMETERS:
        raise click.UsageError(f"{option.opts[0]} needs a value, but is followed by {flag}", ctx)


def without_word_breaks(words: list[str]) -> list[str]:
    """Join the words that Bash has split for completion, so that a piece of a URL is not taken for the command."""
    joined = words[:1]
    for previous, word in itertools.pairwise(words):
        if word in _BASH_WORD_BREAKS or previous in _BASH_WORD_BREAKS:
            joined[-1] += word
        else:
            joined.append(word)
    return joined


class _GroupOption(click.Option):
    """A connection option of a group. `pistage --help` explains it, so the group's own help omits it."""

    def get_help_record(self, ctx: click.Context) -> None:
        return None


@functools.cache
def _group_options() -> list[click.Option]:
    """Return the connection options of groups. They only record their values, which the command then checks."""
    path = click.Path(readable=False)  # makes the shell complete file names
    kinds = {"--token-file": path, "--tls-ca": path, "--data-dir": path, "--config": path}
    return [
        _GroupOption([flag], type=kinds.get(flag), expose_value=False, callback=_record_option)
        for flag in CONNECTION_PARAMETERS
    ]


def _record_option(ctx: click.Context, option: click.Parameter, value: str | None) -> None:
    reject_missing_value(ctx, option, value)
    if value is not None:
        ctx.meta[_GIVEN_OPTIONS][option.opts[0]] = value


def _asks_for_help(ctx: click.Context, command: click.Command, arguments: list[str]) -> bool:
    """Return whether a command's arguments have `--help` as an option, and not as a value."""
    trial = command.make_context(command.name, list(arguments), parent=ctx, resilient_parsing=True)
    option = command.get_help_option(trial)
    if option is None or option.name is None:
        return False
    return trial.get_parameter_source(option.name) is ParameterSource.COMMANDLINE

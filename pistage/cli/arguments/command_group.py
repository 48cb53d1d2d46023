"""A click command group with aliases, "did you mean" suggestions, and connection options before the command."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from pistage.errors import closest_match

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: Interchangeable command names. A group that has one name of a tuple also accepts the others.
_SYNONYMS: Final = (("add", "create"), ("rm", "delete", "remove"), ("ls", "list"))
_SUMMARY_MAX: Final = 120
#: Maps each connection option to the name of the parameter that receives it in a command.
_CONNECTION_PARAMETERS: Final = {
    "--server": "server",
    "--project": "project",
    "--token-file": "token_file",
    "--token": "token",
    "--tls-ca": "tls_ca",
    "--data-dir": "data_dir",
    "--config": "config_file",
}
#: The key in `click.Context.meta` of the connection options that were given before the command, with their values.
#: Groups accept these options only while the key is present. `CommandGroup.parse_args` adds it when it is needed.
_GIVEN_OPTIONS: Final = "pistage.connection_options"
#: Characters at which Bash splits a word for completion: `--server=http://ci` arrives as five words.
_BASH_WORD_BREAKS: Final = ("=", ":")


class CommandGroup(click.Group):
    """A click group that accepts aliases for its commands.

    Aliases come from the `aliases` argument and from `_SYNONYMS`, which makes `delete` work for `rm`, for example.

    The group also accepts the connection options, such as `--server`, and passes them on to the command.

    Click sets `ctx.resilient_parsing` during shell completion, when an incomplete command line must raise no error.
    """

    def __init__(self, *args: Any, aliases: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._given_aliases = aliases or {}

    @property
    def aliases(self) -> dict[str, str]:
        """Return a mapping from each alias to the name of its command."""
        command_by_word = {name: name for name in self._summaries()}
        command_by_word.update(self._given_aliases)
        synonyms: dict[str, str] = {}
        for words in _SYNONYMS:
            for word in words:
                if word in command_by_word:
                    synonyms |= dict.fromkeys(words, command_by_word[word])
        accepted = synonyms | command_by_word  # a command name or an explicit alias overrides a synonym
        return {word: name for word, name in accepted.items() if word != name}

    def aliases_of(self, name: str) -> list[str]:
        """Return the aliases of the named command."""
        return [alias for alias, meant in self.aliases.items() if meant == name]

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        if _GIVEN_OPTIONS not in ctx.meta:
            return super().get_params(ctx)
        return [*super().get_params(ctx), *_group_options()]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        starts_with_option = bool(args) and args[0].startswith("-")
        # Setting the key makes `get_params` add the connection options. A line that starts with a command skips that
        # work.
        if starts_with_option or ctx.resilient_parsing:
            ctx.meta.setdefault(_GIVEN_OPTIONS, {})
        if ctx.resilient_parsing:
            args = _without_word_breaks(args)
        return super().parse_args(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        flag = name.partition("=")[0]
        # In `pistage -- --token=SECRET ps`, the option takes the command's place. Click's error would show its value.
        if flag in _CONNECTION_PARAMETERS and not ctx.resilient_parsing:
            raise click.UsageError(f"expected a command after `--`, got {flag}; leave `--` out", ctx)
        is_command_name = bool(name) and not name.startswith("-")
        if is_command_name and not ctx.resilient_parsing and self.get_command(ctx, name) is None:
            near = self._nearest(name)
            advice = f"did you mean {near}?" if near else f"see {ctx.command_path} --help"
            raise click.UsageError(f"unknown command {name!r}; {advice}", ctx)
        resolved_name, command, rest = super().resolve_command(ctx, args)
        if command is None or isinstance(command, click.Group):
            return resolved_name, command, rest
        # Click keeps the last value of a repeated option, so the command's own arguments win.
        return resolved_name, command, [*_passed_options(ctx, name, command, rest), *rest]

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names. Aliases are offered only if no name matches, so each command is listed once."""
        from click.shell_completion import CompletionItem

        names = super().shell_complete(ctx, incomplete)
        if names:
            return names
        return [
            CompletionItem(alias, help=f"Same as {name}.")
            for alias, name in self.aliases.items()
            if alias.startswith(incomplete)
        ]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self._write_section(formatter, "Commands", self._summaries())

    def _write_section(self, formatter: click.HelpFormatter, title: str, summaries: Mapping[str, str]) -> None:
        rows = []
        for name, summary in summaries.items():
            aliases = ", ".join(self.aliases_of(name))
            rows.append((name, f"{summary} (also: {aliases})" if aliases else summary))
        with formatter.section(title):
            formatter.write_dl(rows)

    def _summaries(self) -> dict[str, str]:
        return {name: command.get_short_help_str(_SUMMARY_MAX) for name, command in self.commands.items()}

    def _nearest(self, name: str) -> str | None:
        return closest_match(name, [*self._summaries(), *self.aliases])


def without_leading_options(words: list[str]) -> list[str]:
    """Return a command line without the connection options at its start."""
    while words:
        flag, equals_sign, _ = words[0].partition("=")
        if flag not in _CONNECTION_PARAMETERS:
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
    if flag in _CONNECTION_PARAMETERS:
        raise click.UsageError(f"{option.opts[0]} needs a value, but is followed by {flag}", ctx)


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
        for flag in _CONNECTION_PARAMETERS
    ]


def _record_option(ctx: click.Context, option: click.Parameter, value: str | None) -> None:
    reject_missing_value(ctx, option, value)
    if value is not None:
        ctx.meta[_GIVEN_OPTIONS][option.opts[0]] = value


def _passed_options(ctx: click.Context, name: str, command: click.Command, rest: list[str]) -> list[str]:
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
        own_flag = own_flags.get(_CONNECTION_PARAMETERS[flag])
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


def _asks_for_help(ctx: click.Context, command: click.Command, arguments: list[str]) -> bool:
    """Return whether a command's arguments have `--help` as an option, and not as a value."""
    trial = command.make_context(command.name, list(arguments), parent=ctx, resilient_parsing=True)
    option = command.get_help_option(trial)
    if option is None or option.name is None:
        return False
    return trial.get_parameter_source(option.name) is ParameterSource.COMMANDLINE


def _without_word_breaks(words: list[str]) -> list[str]:
    """Join the words that Bash has split for completion, so that a piece of a URL is not taken for the command."""
    joined = words[:1]
    for previous, word in itertools.pairwise(words):
        if word in _BASH_WORD_BREAKS or previous in _BASH_WORD_BREAKS:
            joined[-1] += word
        else:
            joined.append(word)
    return joined

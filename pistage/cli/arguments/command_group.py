"""A click command group with aliases and "did you mean" suggestions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import click
lazy from click.shell_completion import CompletionItem

from pistage.cli.arguments import leading_options
from pistage.errors import closest_match

#: Interchangeable command names. A group that has one name of a tuple also accepts the others.
_SYNONYMS: Final = (("add", "create"), ("rm", "delete", "remove"), ("ls", "list"))
_SUMMARY_MAX: Final = 120


class CommandGroup(click.Group):
    """A click group that accepts aliases for its commands.

    Aliases come from the `aliases` argument and from `_SYNONYMS`, which makes `delete` work for `rm`, for example.

    The group also accepts the connection options, such as `--server`, and passes them on to the command. See
    `leading_options`.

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
        return [*super().get_params(ctx), *leading_options.accepted_options(ctx)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        starts_with_option = bool(args) and args[0].startswith("-")
        # A line that starts with a command has no leading options, and is spared the work of declaring them.
        if starts_with_option or ctx.resilient_parsing:
            leading_options.accept_options(ctx)
        if ctx.resilient_parsing:
            args = leading_options.without_word_breaks(args)
        return super().parse_args(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        flag = name.partition("=")[0]
        # In `pistage -- --token=SECRET ps`, the option takes the command's place. Click's error would show its value.
        if flag in leading_options.CONNECTION_PARAMETERS and not ctx.resilient_parsing:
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
        return resolved_name, command, [*leading_options.passed_options(ctx, name, command, rest), *rest]

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names. Aliases are offered only if no name matches, so each command is listed once."""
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

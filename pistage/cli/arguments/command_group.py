"""A click command group with aliases and "did you mean" suggestions for unknown commands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import click

from pistage.errors import closest_match

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: Interchangeable command names. A group that has one name of a tuple also accepts the others.
_SYNONYMS: Final = (("add", "create"), ("rm", "delete", "remove"), ("ls", "list"))
_SUMMARY_MAX: Final = 120


class CommandGroup(click.Group):
    """A click group that accepts aliases for its commands.

    Aliases come from the `aliases` argument and from `_SYNONYMS`, which makes `delete` work for `rm`, for example.
    """

    def __init__(self, *args: Any, aliases: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._given_aliases = aliases or {}

    @property
    def aliases(self) -> dict[str, str]:
        """Return a mapping from each alias to the name of its command."""
        known = {**{name: name for name in self._summaries()}, **self._given_aliases}
        synonyms = {word: known[name] for words in _SYNONYMS for name in words if name in known for word in words}
        return {word: name for word, name in (synonyms | known).items() if word != name}

    def aliases_of(self, name: str) -> list[str]:
        """Return the aliases of the named command."""
        return [alias for alias, meant in self.aliases.items() if meant == name]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        if name and not (name.startswith("-") or ctx.resilient_parsing or self.get_command(ctx, name)):
            near = self._nearest(name)
            advice = f"did you mean {near}?" if near else f"see {ctx.command_path} --help"
            raise click.UsageError(f"unknown command {name!r}; {advice}", ctx)
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names. Aliases are offered only if no name matches, so each command is listed once."""
        from click.shell_completion import CompletionItem

        return super().shell_complete(ctx, incomplete) or [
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

"""The same verbs as click commands, for help, usage errors and shell completion."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from pistage import __version__
from pistage.cli.arguments import verb as commands
from pistage.cli.root import CLOSED_PIPE, VERBS, declared, leave_pipe
from pistage.errors import closest_match


class LazyGroup(click.Group):
    """The root command. Imports the module of a verb only when it is needed, so that the overview is instant."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return made(declared(cmd_name)) if cmd_name in VERBS else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0] if args else ""
        if name and not name.startswith("-") and name not in VERBS:
            raise click.UsageError(f"no verb {name!r}{_nearest(name)}", ctx)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:  # which click would report as a failure
            leave_pipe()
            return CLOSED_PIPE

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for family in dict.fromkeys(verb.family for verb in VERBS.values()):
            with formatter.section(family):
                rows = [(name, verb.summary) for name, verb in VERBS.items() if verb.family == family]
                formatter.write_dl(rows)


@click.command(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110})
@click.version_option(__version__, "--version", message="pistage %(version)s")
def cli() -> None:
    """Pipelines of containers on many machines.

    Start with `pistage run FILE`: without a server it runs in an embedded cluster of its own.
    `pistage help VERB` explains a verb and its options.
    """


def run(words: Sequence[str]) -> Any:
    """Run a command line with click. Returns the verb's result, or an exit code after printing what is wrong."""
    if words[:1] == ["help"]:
        words = [*(word for word in words if word != "help"), "--help"]  # `help help` is about all verbs, too
    try:
        return cli.main(args=list(words), prog_name="pistage", standalone_mode=False)
    except click.ClickException as error:
        error.show()
        if "unexpected extra argument" in error.message:
            click.echo("A name with spaces needs quotes: 'Night Build#7'", err=True)
        return error.exit_code
    except click.Abort:
        raise KeyboardInterrupt from None


def explain_misuse(words: Sequence[str], message: str) -> int:
    """Print a usage error with the usage of the verb; returns the exit code."""
    command: click.Command = cli
    context = click.Context(cli, info_name="pistage")
    for word in words:
        if not isinstance(command, click.Group) or (found := command.get_command(context, word)) is None:
            break
        command, context = found, click.Context(found, info_name=word, parent=context)
    error = click.UsageError(message, context)
    error.show()
    return error.exit_code


def made(declared: commands.VerbCommand | commands.VerbGroup) -> click.Command:
    """The click command for a verb's declaration."""
    text = inspect.getdoc(declared.function)
    if isinstance(declared, commands.VerbGroup):
        parts = {name: made(command) for name, command in declared.commands.items()}
        return click.Group(declared.name, commands=parts, help=text, **declared.given)
    parameters = [_parameter(parameter) for parameter in declared.parameters]
    return click.Command(declared.name, params=parameters, callback=declared.function, help=text, **declared.given)


def _parameter(declared: commands.VerbParameter) -> click.Parameter:
    given = dict(declared.given)
    kind = given.pop("complete", None) or given.get("metavar") or declared.name.upper()
    if "_PISTAGE_COMPLETE" in os.environ:
        from pistage.cli import completion

        given["shell_complete"] = completion.BY_KIND.get(kind)
    if (convert := given.pop("convert", None)) is not None:
        given["callback"] = _callback(convert)
    match given.get("type"):
        case commands.Choice(choices=choices):
            given["type"] = click.Choice(list(choices))
        case commands.IntRange(min=least, max=most):
            given["type"] = click.IntRange(least, most)
        case commands.FilePath() as path:
            given["type"] = click.Path(
                path_type=Path,
                exists=path.exists,
                file_okay=path.file_okay,
                dir_okay=path.dir_okay,
                allow_dash=path.allow_dash,
            )
    return (click.Option if declared.is_option else click.Argument)(list(declared.names), **given)


def _callback(convert: Callable[[str], Any]) -> Callable[[click.Context, click.Parameter, Any], Any]:
    def callback(context: click.Context, parameter: click.Parameter, value: str | tuple[str, ...] | None) -> Any:
        try:
            if isinstance(value, tuple):  # a repeatable option
                return tuple(convert(one) for one in value)
            return None if value is None else convert(value)
        except ValueError as error:
            raise click.BadParameter(str(error), context, parameter) from None

    return callback


#: What other tools call these verbs.
_ALIASES_ELSEWHERE = {
    "list": "ps", "ls": "ps", "status": "ps", "get": "show", "describe": "show", "inspect": "show", "submit": "run",
    "start": "run", "exec": "run", "apply": "run", "stop": "cancel", "kill": "cancel", "delete": "rm", "remove": "rm",
    "log": "logs", "tail": "logs", "server": "serve", "up": "dev", "validate": "lint", "check": "lint",
    "rerun": "retry", "schedule": "cron", "runs": "ps",
}  # fmt: skip


def _nearest(name: str) -> str:
    near = _ALIASES_ELSEWHERE.get(name) or closest_match(name, VERBS)
    return f"; did you mean {near}?" if near else "; see pistage --help"

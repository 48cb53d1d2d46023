"""Compatibility shims that map the former `pistage.cli.arguments.verb` and `pistage.cli.click_commands` to click."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
from click import Choice, IntRange, UsageError, command, group

from pistage.cli import completion
from pistage.cli.arguments.parsed import ParsedParamType
from pistage.cli.root import LazyGroup, cli
from pistage.cli.root import execute as run

__all__ = ["Choice", "IntRange", "LazyGroup", "UsageError", "cli", "command", "group", "run"]

Function = Callable[..., Any]
Decorator = Callable[[Function], Function]
VerbCommand, VerbGroup, VerbParameter = click.Command, click.Group, click.Parameter
FilePath = partial(click.Path, path_type=Path)

BY_KIND = {
    **dict.fromkeys(("RUN", "RUN…", "RUN[/TASK]", "[RUN[/TASK[/STEP]]]"), completion.complete_run),
    "FILE|ACTION": completion.complete_definition,
    "STATE": completion.complete_state,
    **{
        kind: getattr(completion, f"complete_{kind}")
        for kind in ("action", "after", "agent", "example", "queue", "receiver", "schedule", "secret", "webhook")
    },
}


def _declare(
    kind: Callable[..., Decorator], *names: str, convert: Function | None = None, complete: str = "", **given: Any
) -> Decorator:
    if convert is not None:
        given["type"] = ParsedParamType(convert)
    return kind(*names, shell_complete=BY_KIND.get(complete), **given)


option, argument = partial(_declare, click.option), partial(_declare, click.argument)


def made(declared: click.Command) -> click.Command:
    """Return the given click command unchanged, as a compatibility shim.

    Code written against earlier releases calls this function, because a CLI command's declaration then had to be
    converted to a click command.
    """
    return declared


def explain_misuse(words: Sequence[str], message: str) -> int:
    """Print `message` as a command-line usage error, and return the exit code for usage errors.

    This is a compatibility shim for code that was written against earlier releases of Pistage.
    """
    UsageError(message, click.Context(cli, info_name="pistage")).show()
    return UsageError.exit_code

"""Adds `--project` to the `pistage` commands that hints suggest, so that they work as printed.

Only the CLI knows the user's default project, so the masters' hints need not name one.
"""

from __future__ import annotations

import re
import shlex
from contextvars import ContextVar
from typing import Final

import click

#: The project to add to suggested commands, together with the root click context. Set only if the project may differ
#: from the user's default.
_CHOSEN: Final[ContextVar[tuple[str, click.Context] | None]] = ContextVar("chosen_project", default=None)
#: Commands that take connection options, but work on the whole cluster or this machine.
_OUTSIDE_PROJECTS: Final = "agent cluster config dev doctor invitation login logout project queue token user"
#: Matches a suggested `pistage` command in a message, and captures its name, any subcommand and the rest of the clause.
#: `pistage` directly after a quotation mark is a quoted name, so it does not match.
_COMMAND: Final = r"(?<![\w'\"/.-])pistage ([a-z]+)(?=( [a-z-]+)?((?:(?!pistage )[^`;\n])*))"
#: A step in a reason, such as "step 1 (make): ". The name of an unnamed step is the user's script.
_STEP: Final = r"\bstep [\w.]+ \(.*?(?:\)(?::| failed)|$)"


def choose_project(project: str | None) -> None:
    """Set the project that `with_project` adds to suggested commands as `--project`. Pass None to add nothing."""
    _CHOSEN.set((project, click.get_current_context().find_root()) if project else None)


def with_project(text: str) -> str:
    """Add `--project NAME` to each `pistage` command that a message suggests, using the project from `choose_project`.

    Use this only on Pistage's own messages, never on logs or other data.
    """
    if (chosen := _CHOSEN.get()) is None:
        return text
    project, root = chosen
    assert isinstance(root.command, click.Group), "the root command has subcommands"
    steps = [range(*step.span()) for step in re.finditer(_STEP, text)]
    for found in reversed(list(re.finditer(_COMMAND, text))):
        if any(found.start() in step for step in steps):
            continue
        if found[1] in _OUTSIDE_PROJECTS.split() or re.search("--project|--help", text[found.end() : found.end(3)]):
            continue
        command, end = root.command.get_command(root, found[1]), found.end()
        if isinstance(command, click.Group) and found[2]:
            command, end = command.get_command(root, found[2].strip()), found.end(2)
        # Insert the option right after the command's name, because it is unclear where in a sentence the arguments end.
        if command and any("--project" in one.opts for one in command.params):
            text = f"{text[:end]} --project {shlex.quote(project)}{text[end:]}"
    return text

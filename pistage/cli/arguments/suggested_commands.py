"""Adds `--project` to the `pistage` commands that hints suggest, so that they work as printed.

Only the CLI knows the user's default project, so the masters' hints need not name one.
"""

from __future__ import annotations

import re
import shlex
from contextvars import ContextVar
from typing import Final

import click

#: The project that the current command is about, if it may differ from the user's default, and the root context.
_CHOSEN: Final[ContextVar[tuple[str, click.Context] | None]] = ContextVar("chosen_project", default=None)
#: Commands that take connection options, but work on the whole cluster or this machine.
_OUTSIDE_PROJECTS: Final = "agent cluster config dev doctor invitation login logout project queue token user"
#: A command, its possible subcommand, and the rest of the clause. After a quote, it is a name and not a suggestion.
_COMMAND: Final = r"(?<![\w'\"/.-])pistage ([a-z]+)(?=( [a-z-]+)?((?:(?!pistage )[^`;\n])*))"
#: A step in a reason, such as "step 1 (make): ". The name of an unnamed step is the user's script.
_STEP: Final = r"\bstep [\w.]+ \(.*?(?:\)(?::| failed)|$)"


def choose_project(project: str | None) -> None:
    """Set the project that `with_project` adds from now on. None adds nothing."""
    _CHOSEN.set((project, click.get_current_context().find_root()) if project else None)


def with_project(text: str) -> str:
    """Return a message with the chosen project in each command that it suggests. Do not pass logs or other data."""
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
        # The option follows the command's name, because prose does not show where the arguments end.
        if command and any("--project" in one.opts for one in command.params):
            text = f"{text[:end]} --project {shlex.quote(project)}{text[end:]}"
    return text

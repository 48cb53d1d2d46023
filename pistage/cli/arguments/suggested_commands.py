"""Adds `--project` to the `pistage` commands that hints suggest, and adapts their quotes, so that they work as printed.

For example, "see pistage repo show app" becomes "see pistage repo show --project shop app". Only the CLI knows the
user's default project and system, so the masters' hints need not consider them.
"""

from __future__ import annotations

import re
import shlex
from contextvars import ContextVar
from typing import Final

import click

from pistage.platforms import IS_WINDOWS

#: The project to add to suggested commands, together with the root click context. Set only if the project may differ
#: from the user's default.
_CHOSEN: Final[ContextVar[tuple[str, click.Context] | None]] = ContextVar("chosen_project", default=None)
#: Commands that take connection options, but work on the whole cluster or this machine.
_OUTSIDE_PROJECTS: Final = "agent cluster config dev doctor invitation login logout project queue token user"
#: Matches a suggested command. The comments show the parts of "pistage repo rm x; or …".
_COMMAND: Final = (
    r"(?<![\w'\"/.-])"  # not within a word, a path or a quoted name
    r"pistage (?P<name>[a-z]+)"  # "pistage repo", where the match itself ends
    r"(?="
    r"(?P<subcommand> [a-z-]+)?"  # " rm"
    r"(?P<rest>(?:(?!pistage )[^`;\n])*)"  # " x": up to a backtick, a semicolon, a newline or the next command
    r")"
)
#: Matches the mention of a step in a failure message, such as "step 1 (make):". For an unnamed step, the parentheses
#: hold the user's script. A `pistage` command in that script is not a suggestion and must stay unchanged.
_STEP: Final = r"\bstep [\w.]+ \(.*?(?:\)(?::| failed)|$)"
#: Matches an argument in single quotes that means the same in double quotes, such as 'my repo'. It contains no quote,
#: dollar sign or backtick, and does not end with a backslash.
_QUOTED: Final = r"""(?<!\S)'([^'"$`]*[^'"$`\\])'(?![\w"])"""


def choose_project(project: str | None) -> None:
    """Set the project that `with_project` adds to suggested commands as `--project`. Pass None to add nothing."""
    _CHOSEN.set((project, click.get_current_context().find_root()) if project else None)


def with_project(text: str) -> str:
    """Add `--project NAME` to each `pistage` command that a message suggests, using the project from `choose_project`.

    On Windows, also change the command's quotes. Use this only on Pistage's own messages, never on logs or other data.
    """
    text = _add_project(text)
    if not IS_WINDOWS:
        return text
    for found in _commands_in(text):
        name_end = found.end()
        clause_end = found.end("rest")
        text = text[:name_end] + for_this_shell(text[name_end:clause_end]) + text[clause_end:]
    return text


def for_this_shell(words: str) -> str:
    """Change single quotes around arguments to double quotes on Windows, because cmd.exe knows only those.

    Arguments that PowerShell or Git Bash would expand in double quotes are left as they are.
    """
    return re.sub(_QUOTED, r'"\1"', words) if IS_WINDOWS else words


def _commands_in(text: str) -> list[re.Match[str]]:
    """Return the commands that a message suggests, in reverse order.

    The caller edits the text from its end, so the positions of the remaining matches stay valid.
    """
    steps = [range(*step.span()) for step in re.finditer(_STEP, text)]
    commands = []
    for found in re.finditer(_COMMAND, text):
        is_in_step_name = any(found.start() in step for step in steps)
        if not is_in_step_name:
            commands.append(found)
    return commands[::-1]


def _add_project(text: str) -> str:
    if (chosen := _CHOSEN.get()) is None:
        return text
    project, root = chosen
    for found in _commands_in(text):
        arguments = text[found.end() : found.end("rest")]
        if found["name"] in _OUTSIDE_PROJECTS.split() or re.search("--project|--help", arguments):
            continue
        command, name_end = _look_up(found, root)
        # Insert the option right after the command's name, because it is unclear where in a sentence the arguments end.
        if command and any("--project" in parameter.opts for parameter in command.params):
            text = f"{text[:name_end]} --project {shlex.quote(project)}{text[name_end:]}"
    return text


def _look_up(suggestion: re.Match[str], root: click.Context) -> tuple[click.Command | None, int]:
    """Return the command or subcommand that a suggestion names, if it exists, and where its name ends in the text."""
    assert isinstance(root.command, click.Group), "the root command has subcommands"
    command = root.command.get_command(root, suggestion["name"])
    if isinstance(command, click.Group) and suggestion["subcommand"]:
        return command.get_command(root, suggestion["subcommand"].strip()), suggestion.end("subcommand")
    return command, suggestion.end("name")

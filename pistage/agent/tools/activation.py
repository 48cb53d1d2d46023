"""Gives a step's command its tools, by running it through activate.sh."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.shell_programs import load_shell_program
from pistage.agent.tools.layout import ToolPlaces, programs_link
from pistage.core.plans.plan import Step
from pistage.core.plans.tools import own_variables, tools_directory
from pistage.value import replace

_ACTIVATE: Final = load_shell_program("tools/activate.sh")
#: Runs the program text in `$0` with bash if the image has it, and otherwise with the current shell. The activation
#: scripts of some packages need bash. The option -p keeps bash from reading the file in $BASH_ENV.
_BEST_SHELL: Final = '[ ! -x /bin/bash ] || exec /bin/bash -pc "$0" sh "$@"; eval "$0"'


def with_tools(step: Step, command: StepCommand, *, logs_versions: bool, paths: Sequence[str] = ()) -> StepCommand:
    """Return a command that runs with the step's tools, if it has any.

    `paths` is the result of `paths_of`. Empty `paths` select the legacy layout of Pistage 0.6, which installed all
    tools in one environment.
    """
    if not step.tools:
        return command
    versions_flag = "y" if logs_versions else ""
    # These are the arguments $1 to $4 that the header of activate.sh describes.
    words = (tools_directory(step.tools), versions_flag, " ".join(own_variables(step.env)), " ".join(paths))
    return replace(command, wrapper=("/bin/sh", "-c", _BEST_SHELL, _ACTIVATE, *words))


def paths_of(places: ToolPlaces, links: Mapping[str, str]) -> list[str]:
    """Return a string `DIRECTORY:PROGRAMS` for each of a step's tools, for activate.sh.

    DIRECTORY describes the tool, and PROGRAMS is the directory to put on PATH. `links` maps the container's symbolic
    links to their targets. Each tool has one link to its programs, whose path is the same in every task, so that link
    is preferred as PROGRAMS. If the container has the tool in two environments, the link can lead to only one of them.
    A step that uses the other environment gets the real path instead.
    """
    paths = []
    for tool in sorted(places):
        directory = places[tool].directory_of(tool)
        has_link = links[programs_link(tool)] == f"{directory}/bin"
        programs = programs_link(tool) if has_link else f"{directory}/bin"
        paths.append(f"{directory}:{programs}")
    return paths

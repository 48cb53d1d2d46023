"""Wraps a step's `run` in a /bin/sh script for the keys `shell` and `compat`, the same way on every runtime."""

from __future__ import annotations

import shlex
from typing import Final

from pistage.agent.attempt import pipefail
from pistage.agent.shell_programs import load_shell_program
from pistage.core.plans.plan import Compat, Step
from pistage.core.plans.shells import shell_command_of

# The inner shell receives signals too. The wrapper outlives it, so that the inner shell's traps can finish.
_BEGIN: Final = """\
pistage_files=$(mktemp -d)
trap 'rm -rf "$pistage_files"' EXIT
trap : INT TERM
"""
# The wrapper itself is read from a file in memory, which is open as descriptor 9. If that file is reachable through
# /proc, this makes "script" a link to it, so that writing the step's script there does not touch the disk.
_IN_MEMORY: Final = '[ ! /proc/$$/fd/9 -ef /proc/self/fd/9 ] || ln -s /proc/$$/fd/9 "$pistage_files/script"\n'
_FILE: Final = '"$pistage_files/script"'
_BEFORE_GITHUB: Final = load_shell_program("attempt/github_before.sh")
_AFTER_GITHUB: Final = load_shell_program("attempt/github_after.sh")
_BEFORE: Final = {Compat.GITHUB: _BEFORE_GITHUB, Compat.GITLAB: 'export CI_PROJECT_DIR="$pistage_workspace"\n'}
#: GitHub and GitLab both use bash if the image has it, with these options.
_OPTIONS_OF_BASH: Final = {Compat.GITHUB: "-e", Compat.GITLAB: "-eo pipefail"}


def is_wrapped(step: Step) -> bool:
    """Return whether the step's `run` needs a wrapper."""
    return bool(step.shell or step.compat)


def script_of(step: Step, *, is_in_memory: bool = False) -> str | None:
    """Return the `/bin/sh -e` script for the step's `run`, wrapped if the step sets `shell` or `compat`.

    The wrapper gives the other shell a temporary file. `is_in_memory` keeps the content of that file off the disk, and
    needs `StepCommand.reuses_script_file`.
    """
    if step.script is None or not is_wrapped(step):
        return step.script
    script = _BEGIN + (_IN_MEMORY if is_in_memory else "")
    script += f"printf '%s\\n' {shlex.quote(step.script)} >\"$pistage_files/script\"\n"
    if step.compat is not None:
        script += _workspace_assignment(step.workdir)
        script += _BEFORE[step.compat]
    # `9<&-` closes the wrapper's descriptor 9 for the inner shell.
    script += f"pistage_code=0\n(exec 9<&-; {_start_of_shell(step)}) || pistage_code=$?\n"
    if step.compat is Compat.GITHUB:
        script += _AFTER_GITHUB
    return f'{script}exit "$pistage_code"\n'


def _start_of_shell(step: Step) -> str:
    """Return the code that replaces the current process with the step's shell, which runs the script's file."""
    shell = step.shell or ("sh", "-e")
    start = f"exec {shlex.join(shell)} {_FILE}"
    if step.has_pipefail:
        start = pipefail.start_of(shell_command_of(shell), step.script or "", _FILE)
    if step.shell or step.compat is None:
        return start
    return f"if command -v bash >/dev/null; then exec bash {_OPTIONS_OF_BASH[step.compat]} {_FILE}; fi; {start}"


def _workspace_assignment(workdir: str) -> str:
    """Return the line of shell code that sets $pistage_workspace to the path of the workspace.

    The `host` runtime does not have its workspace at /workspace, so the path is derived from $PWD where possible. For
    the workdir /workspace/app, the line is `pistage_workspace=${PWD%/app}`, which removes the suffix /app from $PWD.
    """
    is_in_workspace = f"{workdir}/".startswith("/workspace/")
    if not is_in_workspace:
        return "pistage_workspace=/workspace\n"
    suffix = workdir.rstrip("/").removeprefix("/workspace")
    return f"pistage_workspace=${{PWD%{shlex.quote(suffix)}}}\n"

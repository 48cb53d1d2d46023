"""Passes a step's script to its shell without putting it on the command line.

On the command line, the script's own text could match a `pgrep -f` or `pkill -f` that the script runs.

The script is wrapped in a short shell program, the script file, which only assigns it to $1. For the script `make`:

    unset PISTAGE_FD9; exec 9<&-; set -- 'set --; make'

This line removes the variable and the descriptor that carried it, and sets $1. The inner `set --` clears $1 again when
the script starts. The line reaches the shell in three steps:

1. The agent puts it in the environment variable PISTAGE_FD9.
2. If the step runs under Pistage's supervisor program, the supervisor moves the variable's value to a file in memory,
   which the shell gets as descriptor 9.
3. The shell evaluates the variable if it is still set, and otherwise the file. Then it evaluates $1.

See docs/internals/decisions/0015-step-supervisor.md.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.shell_programs import load_shell_program
from pistage.core.plans.shells import is_shell
from pistage.value import replace

_VARIABLE: Final = "PISTAGE_FD9"
#: The command for step 3 above: `eval "${PISTAGE_FD9-. /proc/self/fd/9}"; eval "$1"`. The script runs in the second
#: `eval`, because a script that is run directly by `.` would see $BASH_SOURCE and the file's descriptor.
SCRIPT_ARGV: Final = ("/bin/sh", "-ec", f'eval "${{{_VARIABLE}-. /proc/self/fd/9}}"; eval "$1"')
#: A container ends with its main process, which would kill output filters such as `tee` before they have finished.
#: These words wrap such a command in a shell that waits for the filters. They need `FILTER_WAIT_VARIABLES`.
FILTER_WAIT_ARGV: Final = ("/bin/sh", "-c", 'eval "$PISTAGE_WAIT"', "/bin/sh")
FILTER_WAIT_VARIABLES: Final = {"PISTAGE_WAIT": load_shell_program("runtimes/common/filter_wait.sh")}
_ERR: Final = re.compile(r"\bERR\b")
_VARIABLE_BYTES_MAX: Final = 120_000  # the kernel's limit is 128 KiB


def script_file_of(command: StepCommand) -> str:
    """Return the content of the script file for `command`, or "" if the command has no script."""
    if command.script is None:
        return ""
    # If a script with a trap on ERR fails, BusyBox runs the trap a second time for the failed `eval`. A final `exit`
    # prevents that, because `eval` then never returns.
    ending = "\n\nexit" if _ERR.search(command.script) else ""
    # No line break comes before the script, so that the line numbers in the shell's error messages are correct.
    quoted = f"set --; {command.script}{ending}".replace("'", "'\\''")
    closing = "" if command.reuses_script_file else "exec 9<&-; "
    return f"{command.prelude}unset {_VARIABLE}; {closing}set -- '{quoted}'"


def script_variables(command: StepCommand) -> dict[str, str]:
    """Return the variables that carry the command's script, if it has one, to `SCRIPT_ARGV` in a container."""
    return {} if command.script is None else {_VARIABLE: script_file_of(command)}


def as_main_process(command: StepCommand, *, prelude: str = "") -> StepCommand:
    """Convert a command that runs in a shell into a plain command that can be a container's main process.

    This applies to a script, and to a program whose files are in `command.archive` and whose interpreter is a shell.
    Both are wrapped in `FILTER_WAIT_ARGV`, and the wrapping shell runs the code `prelude` first. Any other command is
    returned unchanged.
    """
    words = (*(command.entrypoint or ()), *(command.command or ()))
    is_shell_program = bool(command.archive) and is_shell(words[0])
    if command.script is not None:
        words = SCRIPT_ARGV
    elif not is_shell_program:
        return command  # its image may have no shell
    waiting = {name: prelude + program for name, program in FILTER_WAIT_VARIABLES.items()}
    env = {**command.env, **script_variables(command), **waiting}
    return replace(command, script=None, entrypoint=FILTER_WAIT_ARGV, command=words, env=env)


def is_too_long_for_variable(command: StepCommand) -> bool:
    """Return whether only the supervisor can pass the command's script to its shell."""
    return any(len(text.encode()) > _VARIABLE_BYTES_MAX for text in script_variables(command).values())

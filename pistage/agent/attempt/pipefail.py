"""Turns on `pipefail` for a script. Where its shell lacks that option, as dash does up to Debian 12, Bash runs it."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final

from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV
from pistage.agent.shell_programs import load_shell_program
from pistage.core.plans.pipes import pipes_of
from pistage.core.plans.shells import ShellCommand

_LIKE_DASH: Final = load_shell_program("attempt/like_dash.sh")
_NO_SHELL: Final = (
    "this script has a pipe, but no shell here has pipefail, so a failure inside the pipe would go unnoticed:"
    " use an image with Bash or BusyBox, or write 'shell: sh +o pipefail' to accept that"
)


def prelude_of(script: str) -> str:
    """Return the code that turns on `pipefail` before `SCRIPT_ARGV` evaluates `script`, or "" if it needs none."""
    if not pipes_of(script).may_need_option:
        return ""
    shell, _, loader = SCRIPT_ARGV
    # `command` keeps dash from exiting at the unknown option. Bash loads the script again, with this prelude.
    return f"command set -o pipefail 2>/dev/null || {{ {_in_bash(script, ['-e'], loader, shell)}; }}; "


def start_of(shell: ShellCommand, script: str, file: str) -> str:
    """Return the code that replaces the current process with `shell`. `file` is the word for the path of `script`."""
    plain = shlex.join((shell.program, *shell.options))
    if not shell.has_pipefail:
        return f"exec {plain} {file}"
    with_option = f"exec {plain} -o pipefail {file}"
    if not shell.may_lack_pipefail:
        return with_option
    if not pipes_of(script).may_need_option:
        return f"exec {plain} {file}"
    program = shlex.quote(shell.program)
    # A shell that is missing fails in `exec`, with the usual message.
    has_option = f"! command -v {program} >/dev/null || {program} -o pipefail -c : 2>/dev/null"
    in_bash = _in_bash(script, shell.options, '. "$0"', file)
    return f"if {has_option}; then {with_option}; fi; {in_bash}; exec {plain} {file}"


def _in_bash(script: str, options: Sequence[str], code: str, name: str) -> str:
    """Return the commands that continue with `code` in Bash, whose $0 is the word `name`.

    Without Bash, they fail if `script` has a pipe, and do nothing otherwise.
    """
    variables = f'PISTAGE_LIKE_DASH={shlex.quote(_LIKE_DASH)} UID="${{UID-}}" EUID="${{EUID-}}" GROUPS="${{GROUPS-}}"'
    # Everything is on one line, so that the line numbers in error messages are those of the script.
    words = ("--norc", "--posix", "+B", *options, "-o", "pipefail", "-c", f'eval "$PISTAGE_LIKE_DASH" 2>&-; {code}')
    export = f"command export {variables} 2>/dev/null || :"  # some are read-only if this shell is Bash itself
    start = f'{export}; exec "$pistage_bash" {shlex.join(words)} {name} "${{RANDOM-}}" "${{SECONDS-}}"'
    otherwise = f"echo {shlex.quote(_NO_SHELL)} >&2; exit 2" if pipes_of(script).has_pipe else ":"
    return f"if pistage_bash=$(command -v bash || command -pv bash); then {start}; else {otherwise}; fi"

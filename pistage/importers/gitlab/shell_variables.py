"""Finds the variables that a shell script reads before it sets them.

A *read* is a use of a variable, such as `$A`. A *setting* is a command that gives it a value, such as `A=1` or
`read A`. In `echo $A; B=1; echo $B`, only `A` is read before its first setting, so only `A` must come from outside.

The code is matched with regular expressions, not parsed, so the results are estimates. A script is a sequence of
`lines`, each of which may contain newlines. A *position* is an offset in the lines joined by newlines.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

#: The value of an assignment: any sequence of command substitutions, quoted strings and plain text. The alternatives
#: are, in order: `$(…`, backquotes, double quotes, single quotes, and plain text up to a space or an operator.
_VALUE: Final = r"""(?>(?:\$\([^)]*|`[^`]*`?|"(?:\\.|[^"\\])*"?|'[^']*'?|[^\s;&|][^\s;&|$`"']*)*)"""
#: `NAME=value` or `NAME+=value`. Group 1 is the name and group 2 the value.
_ASSIGNMENT: Final = re.compile(rf"([A-Za-z_]\w{{0,99}})\+?=({_VALUE})")
#: Finds commands: the end of each match is the start of a command. A command starts at the start of a line, after an
#: operator such as `;` or a keyword such as `then`, or with the word `for`. The lookbehind rules out a keyword that is
#: only the end of a longer word or path.
_COMMAND: Final = re.compile(
    r"(?m)(?:^|[;&|(){`]|(?<![\w./-])(?:(?:if|while|until|then|do|else|let|export|readonly) |(?=for )))[ \t]*+(?=\w)"
)
#: How a command sets variables: its assignments, and then the names that it declares. An argument that looks like an
#: assignment, as in `make NAME=1`, sets nothing. In `IFS=, read A B`, `assigned` is `IFS=, ` and `declared` the rest.
_SETTING: Final = re.compile(
    rf"(?P<assigned>(?:(?:(?:local|declare)(?: -\w+)? )?[A-Za-z_]\w{{0,99}}\+?={_VALUE}[ \t]*)*)"
    r"(?P<declared>for +\w+ +in\b|(?:read|local|declare|getopts|mapfile|readarray) [^\n;&|<=]{0,200})?"
)
_SETTING_CHARS_MAX: Final = 500
#: The start of code that runs later than it is written: `name() {`, `function name` or `trap`.
_FUNCTION_OR_TRAP: Final = re.compile(r"\w ?\(\)\s{0,20}\{|\b(?:function|trap) ")
_DOCKER_COMMAND: Final = re.compile(r"\bdocker[ -][^\n;&|]*")
#: An option of Docker with only a name after it, which passes on the variable of that name.
_PASSED_ON: Final = re.compile(r"( (?:-e|--env|--build-arg)[ =])(?=[A-Z][A-Z0-9_]*(?!\S))")
#: A use of a variable. `test` is a `-n` or `-z` before it, and `operator` is that of `${NAME:-default}` and the like.
_READ: Final = re.compile(
    r'(?<!\\)(?P<test>-[nz] "?)?'
    r"\$(?:\{[#!]?(?P<braced>[A-Za-z_]\w*)(?P<operator>:?[-=+?])?|(?P<bare>[A-Za-z_]\w*))",
    re.ASCII,
)
#: Text in which `$` has another meaning. The alternatives are, in order:
#: - A comment line.
#: - A here-document with a quoted delimiter (group 1), as in `<<'EOF'`, up to the line `EOF` or the end of the text.
#: - A command such as `awk` or `jq`, up to the end of its single-quoted arguments.
_NOT_SHELL: Final = re.compile(
    r"""^[ \t]*#[^\n]*|<<-? *["'\\](\w+).*?(?:^[ \t]*\1$|\Z)"""
    r"""|\b(?:g?awk|jq|yq|perl|php|sed|envsubst)\b(?:[^'"\n;&|$]{0,200}'[^']*')+""",
    re.MULTILINE | re.DOTALL,
)
#: Matches an escaped character or a double-quoted string as group 1, or else a single-quoted string. Replacing each
#: match with group 1 therefore removes only the single-quoted strings.
_QUOTED: Final = re.compile(r"""(\\.|"(?:\\.|[^"\\])*")|'[^']*'""", re.DOTALL)


class ReadProtection(Enum):
    """For which reads of a variable the syntax of one read copes with its absence."""

    NONE = auto()  # `$A`
    THIS_READ = auto()  # `${A:-1}`
    ALL_READS = auto()  # later ones too, because it tests (`-n "$A"`) or assigns the variable (`${A:=1}`, `A="$A x"`)


class UnsetRead(NamedTuple):
    """A place where a script reads a variable that may be unset."""

    line_index: int
    protection: ReadProtection


def with_plain_reads(command: str) -> str:
    """Return a command in which `$NAME` marks each use of a variable, including that of `docker run -e NAME`."""
    command = _NOT_SHELL.sub("", command).replace("\\\n", " ")
    return _DOCKER_COMMAND.sub(lambda one: _PASSED_ON.sub(r"\1$", one[0]), command)


def reads_before_setting(lines: Sequence[str]) -> dict[str, list[UnsetRead]]:
    """Return, for each variable, the places that read it while it may be unset.

    Pass each of the `lines` through `with_plain_reads` first.
    """
    script = "\n".join(lines)
    line_start = 0  # the position of the current line
    first_values = _first_settings(script)
    deferral = _FUNCTION_OR_TRAP.search(script)
    deferred_at = deferral.start() if deferral else len(script)  # the first function or trap, if there is one
    reads: dict[str, list[UnsetRead]] = {}
    for index, line in enumerate(lines):
        # The variables that the line reads outside single quotes.
        expanded = {one["braced"] or one["bare"] for one in _READ.finditer(_QUOTED.sub(r"\1", line))}
        for read in _READ.finditer(line):
            name = read["braced"] or read["bare"]
            position = line_start + read.start()
            is_extended = False
            if name in first_values:
                first_value = first_values[name]
                if _may_run_after_setting(position, first_value, deferred_at):
                    continue
                # A read inside the variable's own first value, as in `A="$A x"`, may just add to an optional list.
                is_extended = position in first_value and _extends(name, script[first_value.start : first_value.stop])
            # A name in single quotes may still be expanded, as in `sh -c`. A lowercase one is usually just text.
            if name.isupper() or name in expanded:
                protection = ReadProtection.ALL_READS if is_extended else ReadProtection.NONE
                reads.setdefault(name, []).append(UnsetRead(index, _written_protection(read) or protection))
        line_start += len(line) + 1  # including the newline
    return reads


def _written_protection(read: re.Match[str]) -> ReadProtection | None:
    """Return the protection of a read that has a test or an operator, or None for a plain read."""
    if read["test"]:
        return ReadProtection.ALL_READS
    if read["operator"]:
        return ReadProtection.ALL_READS if read["operator"].endswith("=") else ReadProtection.THIS_READ
    return None


def _may_run_after_setting(position: int, first_value: range, deferred_at: int) -> bool:
    """Return whether the read at `position` may run after the variable is set to the value at `first_value`.

    `deferred_at` is the position of the script's first function or trap, whose body runs later than it is written.
    """
    follows_setting = position >= first_value.stop
    may_be_in_function = deferred_at < position < first_value.start
    return follows_setting or may_be_in_function


def _extends(name: str, value: str) -> bool:
    """Return whether `value` adds to the list in the variable `name`, as `"$CFLAGS -O2"` does."""
    items = re.split("[: ]" if name.endswith("PATH") else " ", value.strip('"'))
    has_substitution = re.search(r"\$\(|`", value) is not None
    has_old_value = f"${name}" in items or f"${{{name}}}" in items
    return len(items) > 1 and not has_substitution and has_old_value


def _first_settings(script: str) -> dict[str, range]:
    """Return, for each variable that a script sets, the range of positions in `script` of its first value.

    A variable that is declared without a value, as by `read` or `for`, gets an empty range at the declaration's end.
    """
    found: dict[str, range] = {}
    for lead_in in _COMMAND.finditer(script):
        start = lead_in.end()
        command = _SETTING.match(script, start, start + _SETTING_CHARS_MAX)
        if command is None or _is_for_one_command(command):
            continue
        for one in _ASSIGNMENT.finditer(script, *command.span("assigned")):
            found.setdefault(one[1], range(*one.span(2)))  # group 1 is the name, and group 2 the value
        # Every word counts as a name, so `read -r A` records `read` and `-r` as well as `A`.
        for name in (command["declared"] or "").split():
            found.setdefault(name, range(command.end(), command.end()))
    return found


def _is_for_one_command(setting: re.Match[str]) -> bool:
    """Return whether assignments apply only to the command that follows them, as in `NAME=1 make`."""
    script = setting.string
    text = setting[0]
    if script.endswith(("export ", "readonly ", "let "), 0, setting.start()):  # `export A=1 B`
        return False
    if text.startswith(("local ", "declare ")):  # `local A=1 B`
        return False
    if setting["declared"]:  # `IFS=, read A`, which sets `A` for good
        return False
    if "(" in text:  # in `A=(x y)`, the match ends before `y`, which is not a command
        return False
    next_char = script[setting.end() : setting.end() + 1]
    is_command_next = re.match(r"[\w./]", next_char) is not None
    return text.endswith((" ", "\t")) and is_command_next

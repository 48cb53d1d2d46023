"""Warnings about `run` commands that /bin/sh or YAML would interpret differently than their author expects."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.languages import SHELL, interpreter_of
from pistage.core.values.nodes import ListNode, Node, ScalarNode, shortened
from pistage.core.values.text import INVISIBLE, describe_character

#: Matches a line up to its first template that ends in the filter `q`, such as `{{ .name | q }}`.
_QUOTED: Final = re.compile(r"^.*?(?P<value>\{\{[^{}]*\|\s*q\s*\}\})", re.MULTILINE)
# Sh can run simple scripts written for these shells.
_LIKE_SHELL: Final = frozenset({"bash", "ksh", "zsh", "mksh", "busybox"})
#: Matches the start of a line that continues the previous command: an option, an operator or a template.
_GOES_ON: Final = re.compile(r"[-|&<>;]|\d>|\{\{")
#: Matches the end of a line whose command is incomplete, such as `\`, `&&` or `then`.
_IS_OPEN: Final = re.compile(r"(?:[\\|&,;(]|\bthen|\bdo|\belse|=)$")
#: A shell operator between spaces: `&&`, `||`, `|`, `>` or `>>`.
_OPERATOR: Final = re.compile(r"(?<=\s)(?:&&|\|\|?|>>?)(?=\s)")
_IN_QUOTES: Final = re.compile(r"'[^']*'|\"[^\"]*\"|\{\{[^{}]*\}\}")
#: A redirection to one of these directories itself, such as `>> "$PISTAGE_ENV"`, instead of to a file in it.
_INTO_DIRECTORY: Final = re.compile(r'> *"?\$\{?(PISTAGE_ENV|PISTAGE_OUTPUTS)\}?"?(?![^\s;&|)])')
#: Typographic dashes and quotes where a shell expects an option or a quote, with their effect and a hint.
_TYPOGRAPHIC: Final = (
    (re.compile("(?:^|\\s)([\u2010-\u2015\u2212])(?=\\w)"), "does not start an option", "write '-' or '--'"),
    (re.compile("(?:^|[\\s=])([\u201c\u201e\u201f\u2018\u201a])(?=\\S)"), "is not a quote", "write \" or '"),
)


def check_shell_text(run: Node, lines: Sequence[str], report: DocumentReport, *, has_shell: bool = False) -> None:
    """Check the script in `run`, whose strings are `lines`.

    Mistakes are warnings, but a script written for another interpreter is an error.
    """
    # If the step chooses its shell (`has_shell`), a first line such as `#!/bin/bash` is expected.
    is_shebang_expected = has_shell and interpreter_of(lines[0].lstrip()) in _LIKE_SHELL
    if not is_shebang_expected:
        _check_interpreter(run, lines[0], report)
    _check_quotes(run, lines, report)
    if found := _INTO_DIRECTORY.search("\n".join(lines)):
        hint = f'write a file for each name: echo 1.2 >"${found[1]}/VERSION"'
        report.warn(run, "no-file", f"${found[1]} is a directory, so this command fails", hint)
    for item in run.items if isinstance(run, ListNode) else (run,):
        if isinstance(item, ScalarNode):
            _check_rows(item, report)
    if not all(line.isascii() for line in lines):
        _check_characters(run, "\n".join(lines), report)


def check_command(command: Node, report: DocumentReport) -> None:
    """Warn about shell operators in `command`, which does not run in a shell."""
    if isinstance(command, ScalarNode) and (found := _OPERATOR.search(_IN_QUOTES.sub("", command.text))):
        message = f"'command' does not run in a shell, so '{found[0]}' and the rest are passed as plain arguments"
        report.warn(command, "no-shell", message, "write it as 'run'")


def _check_rows(run: ScalarNode, report: DocumentReport) -> None:
    """Warn if a missing `|` makes YAML join several lines into one, or treat the text after ` #` as a comment.

    `run.rows` are the lines of an unquoted value as written in the file, and `run.text` is what YAML makes of them.
    """
    pairs = zip(run.rows, run.rows[1:], strict=False)
    if not all(_are_one_command(row, following) for row, following in pairs):
        message = f"YAML joins these {len(run.rows)} lines into one command: {shortened(run.text)}"
        report.warn(run, "joined-lines", message, "write 'run: |' and the commands below it")
    if run.has_comment and _has_open_quote(run.text):
        message = "YAML treats the text after ' #' as a comment, which leaves a quote in this command unclosed"
        report.warn(run, "cut-command", message, "write 'run: |' and the command below it")


def _are_one_command(row: str, following: str) -> bool:
    """Return whether two consecutive lines seem to be parts of one command, so that joining them is intended."""
    return bool(_IS_OPEN.search(row) or _GOES_ON.match(following))


def _has_open_quote(text: str) -> bool:
    return text.count('"') % 2 == 1 or text.count("'") % 2 == 1


def _check_characters(run: Node, text: str, report: DocumentReport) -> None:
    unseen = next((char for char in text if char in INVISIBLE), "")
    if unseen:
        report.warn(
            run,
            "odd-character",
            f"{describe_character(unseen)} is not a space to a shell, but part of a word",
            "write a space",
        )
    for expression, effect, hint in _TYPOGRAPHIC:
        if found := expression.search(text):
            report.warn(run, "odd-character", f"{describe_character(found[1])} {effect} in a shell", hint)


def _check_quotes(run: Node, lines: Sequence[str], report: DocumentReport) -> None:
    """Warn about `| q` inside quotes. The filter adds its own quotes, so the shell could run the value as code."""
    for quoted in _QUOTED.finditer("\n".join(lines)):
        line_start = quoted[0].removesuffix(quoted["value"])
        _, _, before = line_start.rpartition("$(")  # quoting restarts inside `$(`
        if _has_open_quote(before):
            value = quoted["value"]
            message = (
                f"'{shortened(value, 60)}' is inside quotes, but adds quotes of its own: the shell would run its text"
            )
            report.warn(run, "quoted-twice", message, "remove the quotes around it")
            return


def _check_interpreter(run: Node, first: str, report: DocumentReport) -> None:
    """Report a `#!` for another interpreter: `run` is a script for /bin/sh, which ignores that line."""
    wanted = interpreter_of(first.lstrip())
    if wanted is None or wanted == SHELL:
        return
    message = f"'run' is a script for /bin/sh, but its first line names {shortened(wanted, 40)}"
    hint = "write it as 'script:', which is run by its own interpreter"
    if wanted in _LIKE_SHELL:
        report.warn(run, "other-interpreter", message, hint)
    else:
        # A "slip" is an error in a new file, but a warning in one that is already stored, or in a called action. By
        # default that warning ends in "it is ignored" (`effect`), but this script still runs.
        report.slip(run, "other-interpreter", message, hint, effect="")

"""Reports `run` commands that /bin/sh or YAML would interpret differently than their author expects."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.plans.languages import SHELL, interpreter_of
from pistage.core.plans.shells import is_shell
from pistage.core.values.nodes import ListNode, Node, ScalarNode, shortened
from pistage.core.values.text import INVISIBLE, describe_character

_TEMPLATE: Final = re.compile(r"\{\{.*?\}\}|\{%.*?%\}")
#: Matches a template that ends in the filter `q`, such as `{{ .name | q }}`.
_QUOTED: Final = re.compile(r"\{\{[^{}]*\|\s*(?:q|quote)\s*-?\}\}")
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
    (re.compile("(?:^|\\s)([\u2010-\u2015\u2212])(?=\\w)"), "does not start an option in a shell", "write '-' or '--'"),
    (re.compile("(?:^|[\\s=])([\u201c\u201e\u201f\u2018\u201a])(?=\\S)"), "is not a quote in a shell", "write \" or '"),
)


def check_shell_text(run: Node, lines: Sequence[str], report: DocumentReport, *, has_shell: bool = False) -> None:
    """Check the script in `run`, whose strings are `lines`."""
    # If the step chooses its shell (`has_shell`), a first line such as `#!/bin/bash` is expected.
    is_shebang_expected = has_shell and interpreter_of(lines[0].lstrip()) in _LIKE_SHELL
    if not is_shebang_expected:
        _check_interpreter(run, lines[0], report)
    _check_quotes(run, lines, report)
    if found := _INTO_DIRECTORY.search("\n".join(lines)):
        hint = f'write a file for each name: echo 1.2 >"${found[1]}/VERSION"'
        report.slip(run, "no-file", f"${found[1]} is a directory, so this command fails", hint, effect="")
    for item in run.items if isinstance(run, ListNode) else (run,):
        if isinstance(item, ScalarNode):
            _check_rows(item, report)
    if not all(line.isascii() for line in lines):
        _check_characters(run, "\n".join(lines), report)


def check_command(command: Node, report: DocumentReport) -> None:
    """Report shell operators in `command`, which does not run in a shell."""
    if isinstance(command, ScalarNode) and (found := _OPERATOR.search(_IN_QUOTES.sub("", command.text))):
        message = f"'command' does not run in a shell, so '{found[0]}' and the rest are passed as plain arguments"
        report.slip(command, "no-shell", message, "write it as 'run'", effect="")


def _check_rows(run: ScalarNode, report: DocumentReport) -> None:
    """Report that a missing `|` makes YAML join several lines into one, or treat the text after ` #` as a comment.

    `run.rows` are the lines of an unquoted value as written in the file, and `run.text` is what YAML makes of them.
    """
    pairs = zip(run.rows, run.rows[1:], strict=False)
    if not all(_are_one_command(row, following) for row, following in pairs):
        message = f"YAML joins these {len(run.rows)} lines into one command: {shortened(run.text)}"
        hint = "write 'run: |' and the commands below it; if they are one command, write 'run: >'"
        report.slip(run, "joined-lines", message, hint, effect="")
    if run.has_comment and _has_open_quote(run.text):
        message = "YAML treats the text after ' #' as a comment, which leaves a quote in this command unclosed"
        report.warn(run, "cut-command", message, "write 'run: |' and the command below it")


def _are_one_command(row: str, following: str) -> bool:
    """Return whether two consecutive lines seem to be parts of one command, so that joining them is intended."""
    return bool(_IS_OPEN.search(row) or _GOES_ON.match(following))


def _has_open_quote(text: str) -> bool:
    return text.count('"') % 2 == 1 or text.count("'") % 2 == 1


def _check_characters(run: Node, text: str, report: DocumentReport) -> None:
    """Report characters that only look like shell syntax. In quotes, comments and here-documents they are text."""
    found = [
        (at, "is not a space to a shell, but part of a word", "write a space")
        for at, char in enumerate(text)
        if char in INVISIBLE
    ]
    for expression, effect, hint in _TYPOGRAPHIC:
        found += [(match.start(1), effect, hint) for match in expression.finditer(text)]
    shell = ShellReader(_without_templates(text))
    for at, effect, hint in sorted(found):
        if shell.is_unquoted_at(at):
            message = f"{describe_character(text[at])} {effect}"
            report.slip(run, "odd-character", message, f"{hint}; if it is intended, put it in quotes", effect="")


def _check_quotes(run: Node, lines: Sequence[str], report: DocumentReport) -> None:
    """Report `| q` inside quotes. The filter adds its own quotes, which would become part of the value or end those."""
    text = "\n".join(lines)
    templates = list(_QUOTED.finditer(text))
    shell = ShellReader(_without_templates(text) if templates else "")
    for template in templates:
        if shell.quotes_twice_at(template.start()):
            message = f"'{shortened(template[0], 60)}' is inside quotes, but adds quotes of its own"
            report.slip(run, "quoted-twice", message, "remove the quotes around it", effect="")
            return


def _without_templates(text: str) -> str:
    """Replace each template with a word of the same length, so that its quotes do not count as the shell's."""
    return _TEMPLATE.sub(lambda found: "x" * len(found[0]), text)


def _check_interpreter(run: Node, first: str, report: DocumentReport) -> None:
    """Report a `#!` for another interpreter: `run` is a script for /bin/sh, which ignores that line."""
    wanted = interpreter_of(first.lstrip())
    if wanted is None or wanted == SHELL:
        return
    message = f"'run' is a script for /bin/sh, but its first line names {shortened(wanted, 40)}"
    if is_shell(wanted) and wanted in _LIKE_SHELL:  # a `script` would lose templates, `-e` and `pipefail`
        hint = f"add 'shell: {wanted}'"
    else:
        hint = "write it as 'script:', which is run by its own interpreter"
    report.slip(run, "other-interpreter", message, hint, effect="")

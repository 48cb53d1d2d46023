"""Recognizes a script that does nothing but pass the files in $PISTAGE_SPLIT to pytest, Jest or gotestsum.

A retry gives that script only the failed files. Any other command in it could have been prevented by the failure, and
would never see the remaining files. This is an allow-list and not a shell parser: what it does not know is refused.
"""

from __future__ import annotations

import re
import shlex
from itertools import dropwhile
from typing import Final

from pistage.core.plans.splits import SPLIT_VARIABLE

_LIST: Final = rf'"?\$(?:{SPLIT_VARIABLE}|\{{{SPLIT_VARIABLE}\}})"?'
#: A shell word without operators, comments or command substitutions.
_WORD: Final = r"""(?!\#)(?:[^\s;&|<>()`'"\\$]|\$(?!\()|\\.|'[^']*'|"(?:[^"`\\$]|\\.|\$(?!\())*")+"""
_WORDS: Final = rf"(?P<words>{_WORD}(?:[ \t]+{_WORD})*)"
_FORMS: Final = tuple(
    re.compile(form.replace("~", r"[ \t]*"))  # `~` stands for optional blanks
    for form in (
        rf"{_WORDS}~<~{_LIST}",
        rf"{_WORDS}[ \t]+\$\(cat ~{_LIST}\)(?:[ \t]+{_WORD})*",
        rf"(?:cat |tr '\\n' '\\0'~<)~{_LIST}~\|\s*{_WORDS}",
    )
)
#: Programs that run the rest of their arguments once, as a command. `yarn jest`, `pnpm jest`, `pdm run` and
#: `pipenv run` are absent, because they prefer a project's script of that name, which may have several commands.
_LAUNCHER: Final = (
    r"xargs|env|timeout|xvfb-run|python[\d.]*|pypy[\d.]*|node|npx|(?:npm|pnpm|yarn) exec"
    r"|(?:uv|poetry|coverage|go) run|go tool"
)
_DIRECTORY: Final = r"(?!-)(?:[^ =]*/)?"  # neither an option nor a variable
_RUNS_TESTS: Final = re.compile(
    rf"(?:(?:\w+=\S*|-\S*|\d+[smh]?|{_DIRECTORY}(?:{_LAUNCHER})) )*"
    rf"{_DIRECTORY}(?:pytest|jest(?:\.js)?|gotestsum)(?:@\S+)? "
)
_OTHER_COMMANDS: Final = ("--raw-command", "--post-run-command")  # options of gotestsum


def is_runner_command(script: str) -> bool:
    """Return whether `script` is one command that gives the listed files directly to a supported test runner."""
    lines = dropwhile(lambda line: line.lstrip()[:1] in {"", "#"}, script.split("\n"))
    command = re.sub(r"\\\n|(\\.)", r"\1", "\n".join(lines)).strip()  # joins continued lines
    found = next(filter(None, (form.fullmatch(command) for form in _FORMS)), None)
    if found is None or any(option in command for option in _OTHER_COMMANDS):
        return False
    return _RUNS_TESTS.match("".join(f"{_without_spaces(word)} " for word in shlex.split(found["words"]))) is not None


def _without_spaces(word: str) -> str:
    """Return a placeholder for a word with spaces. Before the runner, it may be a script, unless it sets a variable."""
    if not re.search(r"\s", word):
        return word
    return "NAME=value" if re.match(r"\w+=", word) else "?"

"""The shells that can run a step's script."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.value import Frozen

#: The options that a plan has for a shell without options of its own.
#: Values in `run` are quoted and checked only for these shells.
SHELL_OPTIONS: Final = {"bash": ("-eo", "pipefail"), "zsh": ("-eo", "pipefail")} | dict.fromkeys(
    ("sh", "ash", "dash", "ksh"), ("-e",)
)
_TURNS_OFF_ERREXIT: Final = re.compile(r"(?:^| )\+(?:[a-df-zA-Z]*e[a-zA-Z]*|[a-zA-Z]*o errexit)(?: |$)")


class ShellCommand(Frozen):
    """A shell with `-e`, unless its own options turn that off. `pipefail` is not among `options`."""

    program: str
    options: tuple[str, ...]
    has_pipefail: bool

    @property
    def name(self) -> str:
        return self.program.rpartition("/")[2]

    @property
    def may_lack_pipefail(self) -> bool:
        return self.name in {"sh", "ash", "dash"}


def shell_command_of(words: Sequence[str]) -> ShellCommand:
    """Complete the value of `shell`, such as `bash -x` or `sh -u +o pipefail`."""
    options: list[str] = []
    has_pipefail = True
    for word in words[1:]:
        if word == "pipefail" and options and options[-1].endswith("o"):
            letters = options.pop()[:-1]  # `-euo pipefail` leaves `-eu`
            has_pipefail = letters.startswith("-")
            options += [letters] if len(letters) > 1 else []
        elif word not in {"-", "--"}:
            options.append(word)
    if "-e" not in options and not _TURNS_OFF_ERREXIT.search(" ".join(options)):
        options.append("-e")
    return ShellCommand(program=words[0], options=tuple(options), has_pipefail=has_pipefail)


def is_shell(program: str) -> bool:
    """Return whether `program` is a shell that the `shell` key supports."""
    return program.rpartition("/")[2] in SHELL_OPTIONS

"""The shells that can run a step's script."""

from __future__ import annotations

from typing import Final

#: The default options of each shell. Values in `run` are quoted and checked only for these shells.
SHELL_OPTIONS: Final = {"bash": ("-eo", "pipefail"), "zsh": ("-eo", "pipefail")} | dict.fromkeys(
    ("sh", "ash", "dash", "ksh"), ("-e",)
)


def is_shell(program: str) -> bool:
    """Return whether `program` is a shell that the `shell` key supports."""
    return program.rpartition("/")[2] in SHELL_OPTIONS

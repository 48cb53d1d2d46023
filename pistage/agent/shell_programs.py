"""Loads the agent's shell programs, which are `.sh` files next to the modules that run them."""

from __future__ import annotations

import shlex
from importlib.resources import files


def load_shell_program(path: str) -> str:
    """Return the program at `path` below `pistage/agent`, without the comments before its first blank line."""
    text = files("pistage.agent").joinpath(path).read_text(encoding="utf-8")
    return text[text.index("\n\n") + 1 :]


def with_shell_variables(program: str, **variables: object) -> str:
    """Prepend assignments to a program. The variables are not exported."""
    return "".join(f"{name}={shlex.quote(str(value))}\n" for name, value in variables.items()) + program

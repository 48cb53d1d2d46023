"""Runs `git` in a person's own working tree. Their configuration counts there, for the files that it ignores."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage.git.program import run_git

#: Other values would run programs, or write.
_SETTINGS: Final = {
    "core.fsmonitor": "",
    "core.sparseCheckout": "false",
    "core.splitIndex": "false",
    "pack.packSizeLimit": "0",
    "submodule.recurse": "false",
}


async def run_git_in_tree(
    top: Path, *words: str, timeout_s: float, stdin: bytes = b"", variables: Mapping[str, str] | None = None
) -> bytes:
    """As `run_git`, for commands that only read."""
    every = {**_configuration(), **(variables or {})}
    return await run_git(top, *words, settings=_SETTINGS, variables=every, stdin=stdin, timeout_s=timeout_s)


def _configuration() -> dict[str, str]:
    variables = {name: os.environ[name] for name in ("HOME", "XDG_CONFIG_HOME") if name in os.environ}
    home = Path(variables.get("HOME", os.devnull))
    files = (home / ".gitconfig", Path(variables.get("XDG_CONFIG_HOME") or home / ".config") / "git" / "config")
    found = next((str(file) for file in files if file.is_file()), os.devnull)
    return variables | {"GIT_CONFIG_GLOBAL": os.environ.get("GIT_CONFIG_GLOBAL", found)}

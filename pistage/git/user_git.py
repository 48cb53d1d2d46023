"""Runs `git` in a user's own working tree, with the user's Git configuration."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage.git.program import run_git

#: Overrides of the user's settings. Other values could run programs, write to the tree, or create files that the Git in
#: an image cannot read.
_SETTINGS: Final = {
    "core.fsmonitor": "",
    "core.ignoreStat": "false",
    "core.safecrlf": "false",
    "core.sparseCheckout": "false",
    "core.splitIndex": "false",
    "core.untrackedCache": "false",
    "i18n.logOutputEncoding": "UTF-8",
    "index.skipHash": "false",
    "index.sparse": "false",
    "index.version": "2",
    "pack.packSizeLimit": "0",
    "submodule.recurse": "false",
}
#: Prefixes of the GIT_ variables that are passed on because they configure Git. The others select a repository (as in a
#: hook) or change the output of commands.
_CONFIGURING: Final = (
    "GIT_CONFIG_",
    "GIT_ALLOW_PROTOCOL",
    "GIT_ASKPASS",
    "GIT_ATTR_NOSYSTEM",
    "GIT_EXEC_PATH",
    "GIT_PROXY",
    "GIT_SSH",
    "GIT_SSL",
)


async def run_git_in_tree(
    top: Path,
    *words: str,
    timeout_s: float,
    stdin: bytes = b"",
    variables: Mapping[str, str] | None = None,
    settings: Mapping[str, str] | None = None,
) -> bytes:
    """Run a Git command that does not modify the working tree at `top`, with the user's configuration.

    See `run_git` for the result and the errors.
    """
    inherited = {name: value for name, value in os.environ.items() if _is_inherited(name)}
    all_settings = _SETTINGS | dict(settings or {})
    return await run_git(
        top, *words, settings=all_settings, variables=variables, personal=inherited, stdin=stdin, timeout_s=timeout_s
    )


def _is_inherited(variable: str) -> bool:
    """Return whether Git gets this variable. Of its own variables, it gets only those that configure it."""
    return not variable.startswith("GIT_") or variable.startswith(_CONFIGURING)

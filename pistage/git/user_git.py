"""Runs `git` in a person's own working tree, with the configuration that their own `git` reads there."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pistage.git.program import run_git

#: Other values would run programs, write, or make files that the Git of an image cannot read.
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
#: Git's variables that configure it. The others select a repository, as in a hook, or change what commands print.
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
    """As `run_git`, for commands that change nothing in the tree."""
    own = {name: value for name, value in os.environ.items() if name[:4] != "GIT_" or name.startswith(_CONFIGURING)}
    every = _SETTINGS | dict(settings or {})
    return await run_git(
        top, *words, settings=every, variables=variables, personal=own, stdin=stdin, timeout_s=timeout_s
    )

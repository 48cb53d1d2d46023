"""Locates Git working trees and their pipeline files from paths alone, without running Git."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from pistage.errors import Code, PistageError

#: Repeats the constant in `core.repositories.commits`, so that a command with an ordinary file need not import that
#: module.
DIRECTORY: Final = ".pistage"


def find_tree_root(directory: Path) -> Path | None:
    """Return the root of the Git working tree that contains `directory`, or None."""
    directory = directory.resolve()
    return next((one for one in (directory, *directory.parents) if os.path.lexists(one / ".git")), None)


def require_tree_root() -> Path:
    """Return the current working tree's root, for a command without a FILE, or raise PistageError `usage`."""
    if (top := find_tree_root(Path())) is None:
        hint = "name a pipeline file, or create one with pistage init"
        raise PistageError(Code.USAGE, "no FILE was given, and this is not a Git working tree", hint=hint)
    return top


def tree_of(target: str | None) -> tuple[Path, str | None] | None:
    """Return the working tree's root and the relative path for a `target` file in .pistage/.

    Returns None for any other file, and for an action name. If `target` is None, return the current working tree and no
    path, or raise PistageError `usage` if the current directory is not in one.
    """
    if target is None:
        return require_tree_root(), None
    if not os.path.isfile(target):  # noqa: PTH113 - the name of an action may be too long for a path
        return None
    file = Path(target).parent.resolve() / Path(target).name
    if DIRECTORY not in file.parts or (top := find_tree_root(file.parent)) is None:
        return None
    return (top, file.relative_to(top).as_posix()) if file.is_relative_to(top / DIRECTORY) else None

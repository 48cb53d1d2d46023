"""Locates Git working trees and their pipeline files from paths alone, without running Git."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from pistage.errors import Code, PistageError

#: The directory of a repository's pipeline files. It duplicates the constant in `core.repositories.commits`, so that
#: commands can avoid importing that module.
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
    """Return the root of the Git working tree that has the pipeline file `target`, and the file's path in it.

    Return None unless `target` is a file in a working tree's .pistage/ directory. For example, an action name gives
    None.

    If `target` is None, return the root of the current working tree, with None as the path. Raise PistageError `usage`
    if there is no current working tree.
    """
    if target is None:
        return require_tree_root(), None
    if not os.path.isfile(target):  # noqa: PTH113 - the name of an action may be too long for a path
        return None
    file = Path(target).parent.resolve() / Path(target).name
    if DIRECTORY not in file.parts:
        return None
    top = find_tree_root(file.parent)
    if top is None or not file.is_relative_to(top / DIRECTORY):
        return None
    return top, file.relative_to(top).as_posix()


def relative_path(path: Path) -> str:
    """Return `path` relative to the current directory, or unchanged if it is on another drive of Windows."""
    try:
        return os.path.relpath(path)
    except ValueError:
        return str(path)

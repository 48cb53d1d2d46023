"""Finds working trees of Git, and their definitions, by paths alone."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from pistage.errors import Code, PistageError

#: As in `core.repositories.commits`, which a verb with an ordinary file need not import.
DIRECTORY: Final = ".pistage"


def top_above(directory: Path) -> Path | None:
    """The top of the working tree that has `directory`; None if there is none."""
    directory = directory.resolve()
    return next((one for one in (directory, *directory.parents) if os.path.lexists(one / ".git")), None)


def required_top() -> Path:
    """That of the present directory, for a verb without a FILE. PistageError `usage` if there is none."""
    if (top := top_above(Path())) is None:
        hint = "name a pipeline file, or create one with pistage init"
        raise PistageError(Code.USAGE, "no FILE was given, and this is not a Git working tree", hint=hint)
    return top


def tree_of(target: str | None) -> tuple[Path, str | None] | None:
    """The working tree that a verb's argument means, and the file in it; None for any other file and for actions.

    Without an argument that is the tree around the present directory: PistageError `usage` if there is none.
    """
    if target is None:
        return required_top(), None
    if not os.path.isfile(target):  # noqa: PTH113 - the name of an action may be too long for a path
        return None
    file = Path(target).parent.resolve() / Path(target).name
    if DIRECTORY not in file.parts or (top := top_above(file.parent)) is None:
        return None
    return (top, file.relative_to(top).as_posix()) if file.is_relative_to(top / DIRECTORY) else None

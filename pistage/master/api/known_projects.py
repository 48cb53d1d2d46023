"""Checks that the projects named in a cluster administrator's request exist."""

from __future__ import annotations

from collections.abc import Iterable

from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory


def refuse_unknown_projects(directory: Directory, names: Iterable[str]) -> None:
    """Raise PistageError `not_found` unless all of the named projects exist."""
    for name in names:
        if name not in directory.projects:
            raise PistageError(Code.NOT_FOUND, f"no project {name[:50]!r}", hint="`pistage project ls` lists them")

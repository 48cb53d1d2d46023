"""Naming of a repository's pipeline files: their paths in `dep`, and the names of their pipelines and runs."""

from __future__ import annotations

import posixpath
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.names import problem_of_name, with_plain_spaces
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.commits import DIRECTORY

_RELATIVE: Final = ("./", "../")


def names_a_file(dep: str) -> bool:
    """Return whether a `dep` in a repository names a file rather than an action."""
    return dep.startswith(_RELATIVE)


def normalize_file_dep(dep: str, file: str) -> str:
    """Normalize a `dep` that is relative to `file`, so that it is relative to `DIRECTORY`."""
    path = posixpath.normpath(posixpath.join(posixpath.dirname(file), dep))
    return dep_for(path)


def dep_for(path: str) -> str:
    """Convert a path relative to the repository's root to a `dep` relative to `DIRECTORY`."""
    inside = path.removeprefix(f"{DIRECTORY}/")
    return f"../{path}" if inside == path else f"./{inside}"


def path_of(dep: str) -> str:
    """Convert a normalized `dep` to a path relative to the repository's root. This is the inverse of `dep_for`."""
    return posixpath.normpath(posixpath.join(DIRECTORY, dep))


def name_by_file(file: str) -> str | None:
    """Derive a pipeline's default name from its file name. Return None if that is not a valid name."""
    stem = posixpath.splitext(posixpath.basename(file))[0]
    return None if problem_of_name(stem) else with_plain_spaces(stem)


def run_name(git: GitFacts, name: str) -> str:
    """Return the name for runs of a pipeline, prefixed with its repository or working tree."""
    home = git.repository or git.tree
    return f"{home}/{name}"[: limits.NAME_CHARS_MAX].rstrip() if home else name

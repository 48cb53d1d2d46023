"""The names of a repository's files: in `dep`, and as the names of definitions and runs."""

from __future__ import annotations

import posixpath
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.names import problem_of_name, with_plain_spaces
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.commits import DIRECTORY

_RELATIVE: Final = ("./", "../")


def names_a_file(dep: str) -> bool:
    """Whether a `dep` in a repository names a file, and no action."""
    return dep.startswith(_RELATIVE)


def one_spelling(dep: str, file: str) -> str:
    """The `dep` of a file that stands in `file`, as a file directly in `DIRECTORY` would write it."""
    path = posixpath.normpath(posixpath.join(posixpath.dirname(file), dep))
    return dep_for(path)


def dep_for(path: str) -> str:
    """The `dep` for a path from the root of the repository."""
    inside = path.removeprefix(f"{DIRECTORY}/")
    return f"../{path}" if inside == path else f"./{inside}"


def path_of(dep: str) -> str:
    """The reverse of `dep_for`."""
    return posixpath.normpath(posixpath.join(DIRECTORY, dep))


def name_by_file(file: str) -> str | None:
    """The name of a definition that has none; None if the name of its file cannot be one."""
    stem = posixpath.splitext(posixpath.basename(file))[0]
    return None if problem_of_name(stem) else with_plain_spaces(stem)


def run_name(git: GitFacts, name: str) -> str:
    """What the runs of a definition in a repository or a working tree are called."""
    home = git.repository or git.tree
    return f"{home}/{name}"[: limits.NAME_CHARS_MAX].rstrip() if home else name

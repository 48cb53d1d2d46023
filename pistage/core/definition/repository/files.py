"""Naming of a repository's pipeline files: their paths in `dep`, and the names of their pipelines and runs."""

from __future__ import annotations

import posixpath
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.names import problem_of_name, with_plain_spaces
from pistage.core.plans.git import REMOTE_PREFIX, GitFacts
from pistage.core.repositories.commits import DIRECTORY

_RELATIVE: Final = ("./", "../")


def names_a_file(dep: str) -> bool:
    """Return whether a `dep` in a repository names a file rather than an action."""
    return dep.startswith(_RELATIVE)


def normalize_file_dep(dep: str, file: str) -> str:
    """Normalize the path in a `dep` key that calls another file of the repository.

    The path is written relative to the calling `file`, and the result is relative to `.pistage`.
    """
    path = posixpath.normpath(posixpath.join(posixpath.dirname(file), dep))
    return dep_for(path)


def dep_for(path: str) -> str:
    """Convert a file's path in the repository to the `dep` value that calls it, which is relative to `.pistage`.

    For example, `.pistage/build.yml` becomes `./build.yml`.
    """
    prefix = f"{DIRECTORY}/"
    return f"./{path.removeprefix(prefix)}" if path.startswith(prefix) else f"../{path}"


def path_of(dep: str) -> str:
    """Convert a `dep` value that is relative to `.pistage` to the file's path in the repository.

    For example, `./build.yml` becomes `.pistage/build.yml`.
    """
    return posixpath.normpath(posixpath.join(DIRECTORY, dep))


def name_by_file(file: str) -> str | None:
    """Derive a pipeline's default name from its file name. Return None if that is not a valid name."""
    stem = posixpath.splitext(posixpath.basename(file))[0]
    return None if problem_of_name(stem) else with_plain_spaces(stem)


def run_name(git: GitFacts, name: str) -> str:
    """Return the name for runs of a pipeline, prefixed with its repository or working tree."""
    prefix = (git.repository or git.tree) if git.remote is None else REMOTE_PREFIX + git.remote.repository
    return f"{prefix}/{name}"[: limits.NAME_CHARS_MAX].rstrip() if prefix else name

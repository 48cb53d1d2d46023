"""A commit as the planner sees it: its facts, its definitions, and the files that it changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from pistage.core.plans.git import GitFacts

#: Definitions stand in this directory. Those in directories below it are only for `dep`.
DIRECTORY: Final = ".pistage"
ENDINGS: Final = (".yaml", ".yml")


@dataclass(frozen=True, slots=True, kw_only=True)
class Commit:
    """`files` are the definitions below `DIRECTORY`, by their paths from the root of the repository.

    `changed` are the paths that the event changes; None if that is not known, and then every `paths` fits.
    """

    git: GitFacts
    files: Mapping[str, bytes]
    changed: tuple[str, ...] | None = None

    @property
    def pipelines(self) -> list[str]:
        """The paths of the files that events may start, in order."""
        return sorted(path for path in self.files if path.count("/") == 1)

"""A commit as the planner sees it: its facts, its definitions, and the files that it changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core import limits
from pistage.core.plans.git import GitFacts
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

#: Definitions stand in this directory. Those in directories below it are only for `dep`.
DIRECTORY: Final = ".pistage"
ENDINGS: Final = (".yaml", ".yml")
UNREADABLE: Final = "@unreadable: "
IS_A_LINK: Final = "it is a symbolic link; put the file itself there"
_BYTES: Final = "latin-1"


class Commit(Frozen):
    """`files` are the definitions below `DIRECTORY`, by their paths from the root of the repository.

    `changed` are the paths that differ from a commit at which all has passed. With None every `paths` fits.
    """

    git: GitFacts
    files: Mapping[str, bytes]
    changed: tuple[str, ...] | None = None

    @property
    def pipelines(self) -> list[str]:
        """The paths of the files that events may start, in order. Editors and file managers leave hidden ones."""
        return sorted(path for path in self.files if path.count("/") == 1 and "/." not in path)


class StoredCommit(Frozen):
    """A commit as the state keeps it for schedules, which so need no mirror. `files` have a character for each byte."""

    git: GitFacts
    files: Mapping[str, str]

    @staticmethod
    def of(commit: Commit) -> StoredCommit:
        return StoredCommit(git=commit.git, files={path: one.decode(_BYTES) for path, one in commit.files.items()})

    def content_of(self, file: str) -> bytes:
        return self.files[file].encode(_BYTES)

    def for_file(self, file: str) -> Commit:
        """The commit for a run of this file."""
        return Commit(git=replace(self.git, file=file), files={path: self.content_of(path) for path in self.files})


def unreadable(reason: str) -> bytes:
    """What a commit has in place of a file that cannot be read. It is not YAML, and fails only what uses the file."""
    return (UNREADABLE + reason).encode()


def refuse_unless_few(sizes: Mapping[str, int]) -> None:
    """PistageError `too_large` if the definitions of a commit, with these sizes by path, are too many or too large."""
    if len(sizes) > limits.COMMIT_FILES_MAX:
        message = f"{DIRECTORY}/ has {len(sizes)} definitions; at most {limits.COMMIT_FILES_MAX} are read"
        raise PistageError(Code.TOO_LARGE, message, hint="join some, or use a matrix")
    if (total := sum(sizes.values())) > limits.COMMIT_FILES_BYTES_MAX:
        largest, most = max(sizes, key=sizes.__getitem__), limits.COMMIT_FILES_BYTES_MAX // limits.MIB
        message = f"the definitions in {DIRECTORY}/ have {total:,} bytes; at most {most} MiB are read"
        raise PistageError(Code.TOO_LARGE, message, hint=f"the largest is {largest[:200]!r}; keep data elsewhere")

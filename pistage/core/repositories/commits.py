"""A commit as the planner sees it: its Git context, its pipeline files, and the paths that it changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.core.plans.git import GitFacts
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field, replace

#: The directory of a repository's pipeline files. Files in its subdirectories can only be called with `dep`.
DIRECTORY: Final = ".pistage"
ENDINGS: Final = (".yaml", ".yml")
UNREADABLE: Final = "@unreadable: "  # the start of the placeholder content that `unreadable` returns
IS_A_LINK: Final = "it is a symbolic link; put the file itself there"
_BYTES: Final = "latin-1"


class PushedChanges(Frozen):
    """What `changed` filters know about a push or pull request. A list of paths is None if it is unknown.

    - `paths` are the files that the push or pull request changes.
    - `missed` are the files that earlier pushes changed without starting a run of the pipeline file.
    - `unpassed` maps each task whose last run on the branch has not passed to the commit of that run.
    """

    paths: tuple[str, ...] | None = None
    missed: tuple[str, ...] | None = ()
    unpassed: Mapping[str, str] = field(default_factory=dict)


class Commit(Frozen):
    """The data of a Git commit that is needed to plan its runs.

    - `git` is the Git context: repository, ref, commit and event.
    - `files` maps the path of each file in the pipeline directory (`DIRECTORY`) to its contents. Paths start at the
      repository root.
    - `changed` lists the paths that differ from an earlier commit at which everything passed. If `changed` is None,
      `paths` filters skip no task.
    - `pushed` is for `changed` filters.
    - `exempt_files` is for the run of a schedule; see `StoredCommit`.
    """

    git: GitFacts
    files: Mapping[str, bytes]
    changed: tuple[str, ...] | None = None
    pushed: PushedChanges = PushedChanges()
    exempt_files: tuple[str, ...] = ()

    @property
    def pipelines(self) -> list[str]:
        """Return the sorted paths of the pipeline files that events can start.

        Hidden files are ignored, because editors and file managers leave them behind.
        """
        outside_subdirectories = (path for path in self.files if path.count("/") == 1)  # such as `.pistage/ci.yaml`
        return sorted(path for path in outside_subdirectories if "/." not in path)


class StoredCommit(Frozen):
    """A commit's Git context and pipeline files, stored so that scheduled runs need no Git clone.

    The record is part of the replicated state. `files` holds the bytes of each file as a Latin-1 string, with one
    character per byte.

    `exempt_files` have not changed since the upgrade to 0.8.0, and were valid then. Their schedules keep running even
    if the file would be refused today. It is None in a record of an earlier release.
    """

    git: GitFacts
    files: Mapping[str, str]
    exempt_files: Annotated[tuple[str, ...] | None, Since(9)] = None

    @staticmethod
    def of(commit: Commit) -> StoredCommit:
        return StoredCommit(git=commit.git, files={path: one.decode(_BYTES) for path, one in commit.files.items()})

    def content_of(self, file: str) -> bytes:
        return self.files[file].encode(_BYTES)

    def for_file(self, file: str) -> Commit:
        """Convert this stored commit to a `Commit`, from which a run of the pipeline file `file` is planned."""
        return Commit(git=replace(self.git, file=file), files={path: self.content_of(path) for path in self.files})


def unreadable(reason: str) -> bytes:
    """Return placeholder content, which includes `reason`, for a file in a commit that cannot be read.

    The placeholder is not valid YAML. The pipelines that use the file therefore fail, while the commit's other
    pipelines run.
    """
    return (UNREADABLE + reason).encode()


def check_file_limits(sizes: Mapping[str, int]) -> None:
    """Raise a `too_large` error if a commit has too many or too large pipeline files. `sizes` is keyed by path."""
    if len(sizes) > limits.COMMIT_FILES_MAX:
        message = f"{DIRECTORY}/ has {len(sizes)} pipeline files; at most {limits.COMMIT_FILES_MAX} are read"
        raise PistageError(Code.TOO_LARGE, message, hint="merge some of them, or use a matrix")
    if (total := sum(sizes.values())) > limits.COMMIT_FILES_BYTES_MAX:
        largest = max(sizes, key=sizes.__getitem__)
        most = limits.COMMIT_FILES_BYTES_MAX // limits.MIB
        message = f"the pipeline files in {DIRECTORY}/ have {total:,} bytes; at most {most} MiB are read"
        raise PistageError(Code.TOO_LARGE, message, hint=f"the largest is {largest[:200]!r}; keep data elsewhere")

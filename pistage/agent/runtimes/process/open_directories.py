"""Race-free access to local directories that steps may modify while the agent is using them.

Each directory is opened relative to its parent's file descriptor. Symbolic links are never followed, except where steps
have all of the agent's rights anyway.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen

DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC  # flags for opening a directory
_DEPTH_MAX: Final = 500  # each level uses a file descriptor


class MappedDirectory(Frozen):
    """Maps a `directory` on the agent's machine to a `path` in a step's view of the file system.

    An empty `path` means the root. `is_shared` means that other users of the machine use the directory too. In a shared
    directory, the agent writes only missing files, never changes existing files, and follows symbolic links.
    """

    path: str = ""
    directory: Path
    is_shared: bool = False

    def has(self, path: str) -> bool:
        """Return whether `path`, as a step sees it, is this directory or is inside it."""
        return not self.path or f"{path}/".startswith(f"{self.path}/")


class OpenDirectories:
    """Caches open descriptors for the ancestors of the last accessed file, since the next one is usually nearby.

    A path belongs to the first of `places` that contains it. With `makes`, missing parent directories are created.
    """

    def __init__(self, places: Sequence[MappedDirectory], *, makes: bool = False) -> None:
        self._places = places
        self._makes = makes
        self._place: MappedDirectory | None = None
        # The open directories, from the top of `_place` down. After accessing `a/b/file`, their names are "" (the top),
        # "a" and "b".
        self._ancestors: list[_Ancestor] = []

    def __enter__(self) -> OpenDirectories:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def are_shared(self) -> bool:
        """Return whether other users of the machine share the directory tree that was accessed last."""
        return self._place is not None and self._place.is_shared

    def close(self) -> None:
        """Close all open directories."""
        self._close_all_but(0)
        self._place = None

    def above(self, path: str) -> tuple[int, str]:
        """Open the parent directory of `path`, and return its file descriptor and the file's base name.

        Raises FileNotFoundError if the parent directory does not exist.
        """
        place = next((place for place in self._places if place.has(path)), None)
        if place is None:
            raise FileNotFoundError(f"steps have no /{path} here")
        if place is not self._place:
            self._close_all_but(0)
            self._ancestors = [_Ancestor("", os.open(place.directory, DIRECTORY))]
            self._place = place
        path_in_place = path[len(place.path) :].strip("/")
        *parts, name = path_in_place.split("/")
        if len(parts) > _DEPTH_MAX:
            raise ExecutionError(FailureClass.FAILURE, f"directories are nested more than {_DEPTH_MAX} deep")
        already_open = self._count_already_open(parts)
        self._close_all_but(already_open + 1)  # the top directory stays open too
        for part in parts[already_open:]:
            self._ancestors.append(_Ancestor(part, self._open_child(part, place)))
        return self._ancestors[-1].descriptor, name or "."  # the name is empty if `path` is the top of its place

    def _count_already_open(self, parts: Sequence[str]) -> int:
        """Return how many of the leading directory names in `parts` are open, not counting the top directory."""
        count = 0
        for part, ancestor in zip(parts, self._ancestors[1:], strict=False):
            if part != ancestor.name:
                break
            count += 1
        return count

    def _open_child(self, name: str, place: MappedDirectory) -> int:
        flags = DIRECTORY | (0 if place.is_shared else os.O_NOFOLLOW)
        above = self._ancestors[-1].descriptor
        try:
            return os.open(name, flags, dir_fd=above)
        except FileNotFoundError:
            if not self._makes:
                raise
            os.mkdir(name, dir_fd=above)
            return os.open(name, flags, dir_fd=above)

    def _close_all_but(self, count: int) -> None:
        while len(self._ancestors) > count:
            os.close(self._ancestors.pop().descriptor)


class _Ancestor(NamedTuple):
    name: str
    descriptor: int


@contextmanager
def translate_read_errors(path: str) -> Iterator[None]:
    """Re-raise an OSError from reading `path` in the `with` block as an ExecutionError.

    FileNotFoundError and NotADirectoryError pass through unchanged, since they mean that the path no longer exists.
    """
    try:
        yield
    except FileNotFoundError, NotADirectoryError:
        raise
    except OSError as error:
        raise failure_of(path, "read", error) from None


def failure_of(path: str, what: str, error: OSError) -> ExecutionError:
    """Return the error for a file that cannot be accessed. `what` is "read" or "written".

    A write that fails because the machine is short of resources makes the attempt `lost`, so that it can be retried.
    """
    failure = FailureClass.LOST if what == "written" and error.errno in SHORTAGE_ERRNOS else FailureClass.FAILURE
    return ExecutionError(failure, f"{display_path(path)} cannot be {what}: {error.strerror or error}")

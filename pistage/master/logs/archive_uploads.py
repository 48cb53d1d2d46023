"""Lists the log files of a run, and uploads them to the archive. These functions block, so run them in a thread."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from pistage.errors import PistageError
from pistage.file_status import exists, is_dir
from pistage.master.logs.archive import archive_at


def compacted_files_in(directory: Path) -> list[Path]:
    return [path for path in _files_in(directory) if path.suffix == ".sealed"]


def files_to_upload(directory: Path) -> list[Path]:
    """Return the compacted files and the index of a run, or an empty list unless all its attempts are compacted."""
    if any(is_dir(path) for path in _files_in(directory)):  # an attempt that is not compacted has a directory
        return []
    attempts = compacted_files_in(directory)
    return [*attempts, directory / "index"] if attempts else []


def upload_files(url: str, prefix: str, paths: Sequence[Path]) -> bool:
    """Upload a run's log files to the archive, and return whether that succeeded.

    Returns False if a file disappeared in the meantime. That happens if it was decompressed to append more logs, or if
    the run's logs were deleted.
    """
    archive = archive_at(url)
    try:
        for path in paths:
            archive.put(f"{prefix}/{path.name}", path)
    except (FileNotFoundError, PistageError) as error:
        with contextlib.suppress(PistageError):
            archive.delete_below(prefix)  # this upload's own directory, which has no readers
        # The archive reports a file that vanishes during its upload as a PistageError too. So the error counts as a
        # failure of the archive only if all files still exist. Otherwise, a later pass tries again.
        if isinstance(error, PistageError) and all(exists(path) for path in paths):
            raise
        return False
    return True


def _files_in(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:  # the run was removed in the meantime
        return []

"""The log writer's open stream files. Each is at RUN/ATTEMPT/STEP.STREAM, and has the stdout or stderr of one step."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path

from pistage import platforms
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import expand_compacted
from pistage.master.state.directories import sync_directory


class StreamFiles:
    """Keeps up to `files_max` files open for appending. The least recently used is synced and closed first."""

    def __init__(self, files_max: int) -> None:
        self._files_max = files_max
        self._fds: OrderedDict[Path, int] = OrderedDict()  # the least recently used comes first

    def __len__(self) -> int:
        return len(self._fds)

    def open(self, path: Path) -> int:
        """Return a descriptor for appending to a stream's file, which is created if necessary.

        Raises PistageError `storage` if the attempt's logs are archived, or are in a damaged compacted file.
        """
        if path in self._fds:
            self._fds.move_to_end(path)
            return self._fds[path]
        while len(self._fds) >= self._files_max:
            _, fd = self._fds.popitem(last=False)
            platforms.sync_data(fd)
            os.close(fd)
        attempt_directory = path.parent
        run_directory = attempt_directory.parent
        _decompress_if_compacted(run_directory, attempt_id=attempt_directory.name)
        attempt_directory.mkdir(exist_ok=True)
        fd = self._fds[path] = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        sync_directory(attempt_directory)
        sync_directory(run_directory)
        return fd

    def descriptors_of(self, paths: Iterable[Path]) -> list[int]:
        """Return the descriptors of those `paths` that are open."""
        return [self._fds[path] for path in paths if path in self._fds]

    def paths_below(self, directory: Path) -> list[Path]:
        """Return the open files of a run's or an attempt's directory."""
        # Compare strings: `Path.parents` would create thousands of paths per finished run.
        below = f"{directory}{os.sep}"
        return [path for path in self._fds if str(path).startswith(below)]

    def close_below(self, directory: Path) -> None:
        """Close the open files of a run's or an attempt's directory, without syncing them."""
        for path in self.paths_below(directory):
            os.close(self._fds.pop(path))


def _decompress_if_compacted(run_directory: Path, attempt_id: str) -> None:
    """Turn an attempt's compacted file back into stream files.

    This is needed in the rare case that a disconnected agent delivers more logs after they were compressed.
    """
    path = run_index.compacted_path(run_directory, attempt_id)
    if exists(path):
        expand_compacted(path, run_directory / attempt_id)
    elif run_index.is_compacted(run_directory, attempt_id):  # without the compacted file, only a stub is left
        raise PistageError(
            Code.STORAGE, f"the logs of attempt {attempt_id} are in the archive and cannot be appended to"
        )

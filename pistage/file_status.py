"""Tests of what is at a path, which tell a missing file from one that cannot be examined.

`Path.exists` and its relatives return False for every error. A permission error or a failing disk would then look like
missing data, and a master might start afresh or overwrite a key. These functions raise `OSError` instead.
"""

import errno
import os
import stat
from pathlib import Path
from typing import Final

#: The errors that prove that nothing is at a path. ELOOP is a symbolic link that leads to no file.
_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
#: The same on Windows: a drive without a medium, an invalid name, and a loop of symbolic links.
_ABSENT_ON_WINDOWS: Final = (21, 123, 1921)


def exists(path: Path) -> bool:
    """Return whether anything is at `path`, following symbolic links."""
    return _status_of(path) is not None


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, following symbolic links."""
    status = _status_of(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def is_dir(path: Path) -> bool:
    """Return whether `path` is a directory, following symbolic links."""
    status = _status_of(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def is_symlink(path: Path) -> bool:
    """Return whether `path` is a symbolic link, even one that leads to no file."""
    status = _status_of(path, follow_symlinks=False)
    return status is not None and stat.S_ISLNK(status.st_mode)


def proves_absence(error: OSError) -> bool:
    """Return whether an error of `stat` means that nothing is at the path."""
    return error.errno in _ABSENT or getattr(error, "winerror", None) in _ABSENT_ON_WINDOWS


def _status_of(path: Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks)
    except OSError as error:
        if proves_absence(error):
            return None
        raise
    except ValueError:  # no file can have this name, for example because it contains NUL
        return None

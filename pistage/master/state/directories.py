"""Helpers for a master's data directory: locking, free space checks and fsync."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pistage import platforms
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.master.state.layout import MasterPath


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock the data directory for this process.

    A missing directory is created with owner-only permissions, because it holds secrets.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(MasterPath.LOCK.within(directory), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise PistageError(
            Code.USAGE, f"cannot use the data directory {directory}: {error.strerror}", hint="set data_dir"
        ) from None
    try:
        if not platforms.try_lock(fd):
            raise PistageError(
                Code.CONFLICT, f"another master has {directory} open", hint="stop it, or set another data_dir"
            )
        yield
    finally:
        os.close(fd)


def refuse_unless_space(settings: MasterConfig) -> None:
    """Raise PistageError `storage` if the master's disk has less free space than `disk_free_min`.

    That setting reserves space for work that is already running.
    """
    if shutil.disk_usage(settings.data_dir).free < settings.disk_free_min:
        raise PistageError(
            Code.STORAGE, "the master's disk is nearly full", hint="free some space, or lower disk_free_min"
        )


def disk_full() -> PistageError:
    """Return the error for a change that failed because the master's disk is full."""
    return PistageError(
        Code.STORAGE,
        "the master's disk is full",
        hint="free some space on it; a change that was in progress may then still take effect",
    )


def read_only_uri(path: Path) -> str:
    """Return the SQLite URI that opens a file read-only. Characters such as `#`, `?` and `%` are escaped."""
    return f"{path.absolute().as_uri()}?mode=ro"


def sync_directory(directory: Path) -> None:
    """Sync a directory, so that files created, renamed or deleted in it survive a crash."""
    if platforms.IS_WINDOWS:  # it cannot open a directory, and NTFS journals these changes
        return
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        platforms.sync_file(fd)
    finally:
        os.close(fd)

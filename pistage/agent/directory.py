"""The agent's data directory: its exclusive lock, the stored agent id, and durable file writes."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pistage import platforms
from pistage.config.services import AgentConfig
from pistage.core import ids
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.wire import new_id


@contextmanager
def lock_directory(settings: AgentConfig) -> Iterator[str]:
    """Lock the data directory and yield the agent's id, which is generated at the first start."""
    directory = settings.data_dir
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise PistageError(
            Code.USAGE, f"cannot use the agent's directory {directory}: {error.strerror}", hint="set data_dir"
        ) from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise PistageError(
            Code.CONFLICT, f"another agent is using {directory}", hint="give each agent its own data_dir"
        ) from None
    try:
        yield _agent_id(settings)
    finally:
        os.close(lock)


def _agent_id(settings: AgentConfig) -> str:
    file = settings.data_dir / "id"
    if exists(file):
        known = file.read_text(encoding="ascii").strip()
        if ids.is_id(known):
            return known
        raise PistageError(Code.STORAGE, f"{file} does not contain an agent id", hint="remove it to become a new agent")
    return renew_id(settings)


def renew_id(settings: AgentConfig) -> str:
    """Generate a new agent id, store it in the data directory, and return it."""
    fresh = new_id()
    replace_file(settings.data_dir / "id", fresh, mode=0o666)
    return fresh


def replace_file(file: Path, text: str, *, mode: int) -> None:
    """Write a small file atomically and durably. Raises PistageError `storage` on failure."""
    draft = file.with_suffix(".new")
    try:
        draft.unlink(missing_ok=True)
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as stream:
            stream.write(text)
            stream.flush()
            platforms.sync_file(stream.fileno())
        draft.replace(file)
        fsync_directory(file.parent)
    except OSError as error:
        hint = "free space there, or choose another data_dir"
        raise PistageError(Code.STORAGE, f"cannot write {file}: {error.strerror}", hint=hint) from None


def fsync_directory(directory: Path) -> None:
    """Fsync a directory, so that files created or renamed in it survive a crash."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        platforms.sync_file(descriptor)
    finally:
        os.close(descriptor)


def try_lock(descriptor: int) -> bool:
    """Try to lock an open file or directory until it is closed. Return False if it is already locked."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True

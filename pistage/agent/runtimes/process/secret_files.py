"""Secret files for the process runtimes, stored in a memory-backed directory that only the agent's user can read."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.process.tree_removal import remove_tree
from pistage.core.plans.plan import FailureClass
from pistage.file_status import is_dir, is_symlink

_IN_MEMORY: Final = ("/dev/shm", os.environ.get("XDG_RUNTIME_DIR", ""))


class SecretFiles:
    """Manages the secret files of an agent's attempts. `data_dir` distinguishes agents that share a machine."""

    def __init__(self, data_dir: Path) -> None:
        agent = hashlib.sha256(os.fsencode(data_dir.absolute())).hexdigest()[:16]
        self._name = f"pistage-{os.getuid()}-{agent}"

    def write(self, attempt_id: str, key: str, files: Mapping[str, str]) -> Path:
        """Write a command's secret files and return their directory.

        Raises ExecutionError if there is no usable memory-backed directory.
        """
        for place in _IN_MEMORY:
            if not place or not os.access(place, os.W_OK | os.X_OK):
                continue
            directory = Path(place)
            for name in (self._name, attempt_id, key):
                directory /= name
                directory.mkdir(mode=0o700, exist_ok=True)
                if is_symlink(directory) or directory.stat().st_uid != os.getuid():
                    raise ExecutionError(FailureClass.REFUSED, f"{directory} belongs to another user")
            for name, content in files.items():
                with open(directory / name, "xb", opener=_for_owner) as file:
                    file.write(content.encode())
            return directory
        reason = "this machine has no directory in memory for secrets: it needs /dev/shm or XDG_RUNTIME_DIR"
        raise ExecutionError(FailureClass.REFUSED, reason)

    def read(self, attempt_id: str, key: str, name: str) -> str | None:
        """Return the content of a file that `write` has created, or None if it is gone."""
        for root in self._roots():
            with suppress(OSError):
                if root.stat().st_uid == os.getuid():
                    return (root / attempt_id / key / name).read_bytes().decode()
        return None

    def remove(self, attempt_id: str, key: str = "") -> None:
        """Remove the secret files of the command `key`, or of the whole attempt if `key` is empty."""
        for root in self._roots():
            remove_tree(root / attempt_id / key)
            if not key and not any(root.iterdir()):
                root.rmdir()

    def sweep(self, attempts: Collection[str]) -> None:
        """Remove the secret files of all attempts except `attempts`."""
        for root in self._roots():
            for directory in list(root.iterdir()):
                if directory.name not in attempts:
                    remove_tree(directory)

    def _roots(self) -> list[Path]:
        roots = [Path(place) / self._name for place in _IN_MEMORY if place]
        return [root for root in roots if is_dir(root) and not is_symlink(root)]


def _for_owner(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)

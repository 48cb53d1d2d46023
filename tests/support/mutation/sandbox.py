"""The sandbox in which mutants run. A mutant of deletion code may delete anything that it can reach."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.support.paths import ROOT

# An allow-list, because a Unix socket, such as Docker's, accepts connections even on a read-only mount.
_SYSTEM: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/sys")
_NOBODY: Final = "65534"
TMPFS_BYTES_MAX: Final = 1 << 30  # a mutant may write in an endless loop


def sandboxed(command: Sequence[str], checkout: Path) -> list[str]:
    """Wrap a command in bubblewrap. It can write only to private memory, and reaches no network or other process."""
    words = ["bwrap", "--unshare-all", "--unshare-user", "--uid", _NOBODY, "--gid", _NOBODY, "--cap-drop", "ALL"]
    words += ["--die-with-parent", "--new-session", "--clearenv", "--chdir", str(checkout)]
    words += ["--dev", "/dev", "--proc", "/proc"]
    for path in ("/tmp", "/dev/shm"):
        words += ["--size", str(TMPFS_BYTES_MAX), "--tmpfs", path]
    for path in (*_SYSTEM, sys.base_prefix, sys.prefix, str(ROOT), str(checkout)):
        words += ["--ro-bind-try", path, path]
    words += ["--dir", "/tmp/home", "--remount-ro", "/dev", "--remount-ro", "/"]
    variables = {
        "PATH": os.environ.get("PATH", os.defpath),
        "HOME": "/tmp/home",
        "LANG": "C.UTF-8",
        "DOCKER_HOST": "unix:///tmp/no-engine.sock",
        "PYTHONPATH": str(ROOT),
        "PYTHONHASHSEED": "0",
    }
    for name, value in variables.items():
        words += ["--setenv", name, value]
    return [*words, *command]

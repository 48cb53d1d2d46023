"""Runs a command of Pistage, and kills a process at the command's Nth file operation below a directory.

Usage: `python -m tests.support.master.backup.killing N DIRECTORY PID WORD...`, where the PID 0 is the command itself.
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from pistage.cli.root import execute
from pistage.master.backup import packs, restore

_OPERATIONS = {"open", "os.link", "os.mkdir", "os.remove", "os.rename", "shutil.rmtree", "sqlite3.connect"}


def main(count: str, directory: str, pid: str, *words: str) -> int:
    left = int(count)

    def count_down(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal left
        if event in _OPERATIONS and directory in str(arguments[0]):
            left -= 1
            if left == 0:
                os.kill(int(pid) or os.getpid(), signal.SIGKILL)

    # Small packs and frequent checkpoints give the kills more states to interrupt.
    packs._PACK_BYTES, packs._CHECKPOINT_S, restore._BATCH = 20_000, 0.0, 1
    sys.addaudithook(count_down)
    return execute(list(words))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

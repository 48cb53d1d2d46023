"""Small file systems, whose free space depends on nothing but the test."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.suite.needs import require


@contextmanager
def a_small_disk(path: Path, size: str, *options: str) -> Iterator[Path]:
    path.mkdir()
    require("root")
    subprocess.run(["mount", "-t", "tmpfs", "-o", ",".join([f"size={size}", *options]), "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


def leave_free(disk: Path, mib: float) -> Path:
    """Fill the disk with one file so that `mib` MiB stay free, and return that file."""
    with (filler := disk / "filler").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free - int(mib * 2**20))
    return filler

"""Helpers for testing the standalone executable, including a root directory that contains only glibc."""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.suite.needs import require

#: The libraries that the manual requires. Since glibc 2.34, all but libc and libm are empty.
_GLIBC = ("libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1")


def require_executable() -> Path:
    """Return the executable that `scripts/binary` built."""
    return Path(require("executable"))


@contextmanager
def directory_for_programs() -> Iterator[Path]:
    """Yield a directory that allows execution. `tmp_path` may be in /dev/shm, which containers mount with noexec."""
    with tempfile.TemporaryDirectory(prefix="pistage-executable.") as directory:
        yield Path(directory).resolve()


def copy_glibc(root: Path, executable: Path) -> None:
    linked = subprocess.run(["ldd", executable], capture_output=True, text=True, check=True).stdout
    (libc,), (loader,) = re.findall(r"=> (/\S+/libc\.so\.6)", linked), re.findall(r"(?m)^\s+(/\S+/ld-linux\S+)", linked)
    for file in (Path(loader), *map(Path(libc).with_name, _GLIBC)):
        (root / file.parent.relative_to("/")).mkdir(parents=True, exist_ok=True)
        shutil.copy(file, root / file.relative_to("/"))

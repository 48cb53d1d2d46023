"""What differs between Linux, macOS and Windows.

Most functions test for the feature instead of the system, because builds of Python for one system differ too.
"""

import errno
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

IS_LINUX = sys.platform == "linux"
IS_MACOS = sys.platform == "darwin"
IS_WINDOWS = sys.platform == "win32"

#: Opens a file or directory only to refer to it. Without O_PATH, that needs permission to read it.
O_REFERENCE: Final[int] = getattr(os, "O_PATH", os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))


def boottime_ns() -> int:
    """Return the nanoseconds since the machine booted, including time spent suspended."""
    if not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    # On macOS, CLOCK_MONOTONIC advances during sleep, although `time.monotonic` does not.
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def read_boot_id() -> str:
    """Return the id of the machine's current boot, or "" if it is unknown."""
    if IS_MACOS:
        import ctypes

        found, size = ctypes.create_string_buffer(64), ctypes.c_size_t(64)
        if sysctl := getattr(ctypes.CDLL(None), "sysctlbyname", None):
            sysctl(b"kern.bootsessionuuid", found, ctypes.byref(size), None, ctypes.c_size_t(0))
        return found.value.decode()
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


def sync_file(fd: int) -> None:
    """Make an open file or directory durable. On macOS, `fsync` alone leaves the data in the drive's cache."""
    if not (IS_MACOS and _is_fully_synced(fd)):
        os.fsync(fd)


def _is_fully_synced(fd: int) -> bool:
    """Flush a file and the drive's cache. Return False if that is unsupported, as on a network file system."""
    import fcntl

    if not hasattr(fcntl, "F_FULLFSYNC"):
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno not in {errno.ENOTSUP, errno.EINVAL, errno.ENOTTY}:
            raise
        return False
    return True


def sync_data(fd: int) -> None:
    """Make the content and size of an open file durable, but not necessarily its timestamps."""
    getattr(os, "fdatasync", sync_file)(fd)


def allocate(fd: int, size: int) -> None:
    """Allocate `size` bytes on disk for an empty file. Raise `OSError` if there is no space."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    while size > 0:
        size -= os.write(fd, bytes(size))


def chmod_reference(fd: int, mode: int) -> None:
    """Change the mode of a file that was opened with `O_REFERENCE`."""
    os.chmod(f"/proc/self/fd/{fd}" if hasattr(os, "O_PATH") else fd, mode)  # noqa: PTH101 - takes a descriptor


@contextmanager
def private_file(text: str) -> Iterator[str]:
    """Yield the path of a temporary file with `text`, which only this user can read. Linux keeps it in memory."""
    import tempfile

    if not IS_LINUX:
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "file")).write_text(text, encoding="utf-8")
            yield str(path)
        return
    has_memfd = hasattr(os, "memfd_create")  # missing in conda's builds of Python
    with os.fdopen(os.memfd_create("pem"), "wb") if has_memfd else tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.write(text.encode())
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def set_tcp_options(connection: Any, **options: int) -> None:
    """Set those TCP options of a socket that this system has. The keywords are Linux's names without `TCP_`."""
    import socket

    for name, value in options.items():
        known = "TCP_KEEPALIVE" if IS_MACOS and name == "KEEPIDLE" else f"TCP_{name}"
        if hasattr(socket, known):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, known), value)

"""What differs between Linux, macOS and Windows.

Most functions test for the feature instead of the system, because builds of Python for one system differ too.
"""

import errno
import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Final
lazy import ctypes
lazy import socket
lazy import tempfile

if sys.platform == "win32":
    lazy import msvcrt
else:
    lazy import fcntl

IS_LINUX = sys.platform == "linux"
IS_MACOS = sys.platform == "darwin"
IS_WINDOWS = sys.platform == "win32"

#: Opens a file or directory only to refer to it. Without O_PATH, that needs permission to read it.
O_REFERENCE: Final[int] = getattr(os, "O_PATH", os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))
#: Without this flag, `os.read` and `os.write` convert line endings on Windows.
O_BINARY: Final[int] = getattr(os, "O_BINARY", 0)
#: Windows lacks this flag, and lets only privileged users create symbolic links.
O_NOFOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)
#: The longest time that one wait may block, because Ctrl-C interrupts neither sockets nor locks on Windows.
SIGNAL_POLL_S: Final = 0.25
#: Has 1 if AppArmor restricts unprivileged user namespaces. Only Ubuntu's kernels have this file.
APPARMOR_USERNS_SETTING = Path("/proc/sys/kernel/apparmor_restrict_unprivileged_userns")
#: What a file name must not contain on Windows: a device name such as NUL.txt, a trailing dot or space, separators,
#: wildcards, control characters, and bytes that are not UTF-8. Each match is one character to encode. For a device
#: name, the lookahead selects its first letter, so that "NUL.txt" becomes "%4EUL.txt".
_INVALID_ON_WINDOWS: Final = (
    r"(?i)^(?=(?:con|conin\$|conout\$|prn|aux|nul|(?:com|lpt)[0-9¹²³]) *(?:\.|\Z)).|[. ]\Z"
    r'|[<>:"/\\|?*\x00-\x1f\ud800-\udfff]'
)
_WINSOCK_ERRORS: Final = range(10_000, 12_000)


def boottime_ns() -> int:
    """Return the nanoseconds since the machine booted, including time spent suspended."""
    if not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    # On macOS, CLOCK_MONOTONIC advances during sleep, although `time.monotonic` does not.
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def read_boot_id() -> str:
    """Return the id of the machine's current boot, or "" if it is unknown."""
    if IS_MACOS:
        found = ctypes.create_string_buffer(64)
        size = ctypes.c_size_t(64)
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
    if not IS_LINUX:
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "file")).write_text(text, encoding="utf-8")
            yield str(path)
        return
    with open_memory_file("pem") as file:
        file.write(text.encode())
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def open_memory_file(name: str) -> IO[bytes]:
    """Open a new file for writing that is in memory and has no path. This needs Linux."""
    if hasattr(os, "memfd_create"):  # missing in conda's builds of Python
        return os.fdopen(os.memfd_create(name), "wb")
    return tempfile.TemporaryFile(dir="/dev/shm")


def set_tcp_options(connection: Any, **options: int) -> None:
    """Set those TCP options of a socket that this system has. The keywords are Linux's names without `TCP_`."""
    for name, value in options.items():
        known = "TCP_KEEPALIVE" if IS_MACOS and name == "KEEPIDLE" else f"TCP_{name}"
        if hasattr(socket, known):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, known), value)


def try_lock(fd: int, *, is_shared: bool = False) -> bool:
    """Lock an open file until it is closed. Return False if another process holds a conflicting lock.

    On Windows every lock is exclusive, and other processes cannot read the file's first byte.
    """
    if sys.platform == "win32":
        os.lseek(fd, 0, os.SEEK_SET)
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
        return True
    try:
        fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def read_at(fd: int, length: int, offset: int) -> bytes:
    """Read up to `length` bytes at `offset`. On Windows this moves the position, so threads must not share `fd`."""
    if hasattr(os, "pread"):
        return os.pread(fd, length, offset)
    os.lseek(fd, offset, os.SEEK_SET)
    return os.read(fd, length)


def describe_os_error(error: OSError) -> str:
    """Return the system's description of an error's number, in lower case."""
    if error.errno is None:
        return str(error) or type(error).__name__
    if sys.platform == "win32" and (error.winerror or error.errno in _WINSOCK_ERRORS):
        # Most Windows errors have EINVAL as their errno, such as a refused connection in asyncio.
        return ctypes.FormatError(error.winerror or error.errno).rstrip(". \r\n").lower()
    return os.strerror(error.errno).lower()


def is_closed_pipe(error: BaseException) -> bool:
    """Return whether `error` comes from writing to a pipe that has no reader. Windows reports that as EINVAL."""
    if sys.platform == "win32" and isinstance(error, OSError) and error.errno == errno.EINVAL:
        return error.winerror is None and error.filename is None
    return isinstance(error, BrokenPipeError)


def signals_named(*names: str) -> list[signal.Signals]:
    """Return those of the named signals that this system has."""
    return [getattr(signal, name) for name in names if hasattr(signal, name)]


def windows_file_name(name: str) -> str:
    """Percent-encode the characters that keep `name` from being the name of one ordinary file on Windows."""
    return re.sub(_INVALID_ON_WINDOWS, _percent_encode, name)


def macos_file_name(name: str) -> str:
    """Percent-encode the bytes of `name` that are not UTF-8, which APFS rejects."""
    return re.sub(r"[\udc80-\udcff]", _percent_encode, name)


def _percent_encode(found: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in found[0].encode("utf-8", "surrogateescape"))


def change_console_mode(fd: int, *, enable: int = 0, disable: int = 0) -> int | None:
    """Set and clear mode flags of a Windows console, and return its previous mode.

    Return None if `fd` is not a console, or if the console lacks a flag.
    """
    if sys.platform == "win32":
        kernel = ctypes.windll.kernel32
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(fd))
        mode = ctypes.c_ulong()
        if not kernel.GetConsoleMode(handle, ctypes.byref(mode)):
            return None
        new_mode = (mode.value & ~disable) | enable
        if kernel.SetConsoleMode(handle, new_mode):
            return mode.value
    return None

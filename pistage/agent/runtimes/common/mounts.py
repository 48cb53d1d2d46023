"""Creates overlays, and recursive, optionally read-only bind mounts in the container engine's mount namespace."""

from __future__ import annotations

import ctypes
import os
import platform
import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from pistage import platforms

# Flags of mount(2), umount2(2), unshare(2) and setns(2).
_BIND: Final = 4096  # MS_BIND
_RECURSIVE: Final = 16384  # MS_REC
_PRIVATE: Final = 1 << 18  # MS_PRIVATE
_REMOUNT: Final = 32  # MS_REMOUNT
_READ_ONLY: Final = 1  # MS_RDONLY
_DETACH: Final = 2  # MNT_DETACH
_SHARED_ROOT: Final = 0x200  # CLONE_FS: the root and working directory that threads share
_MOUNTS: Final = 0x20000  # CLONE_NEWNS: the mount namespace
#: mountinfo writes some characters of a path in octal, such as `\040` for a space.
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")
_libc = ctypes.CDLL(None, use_errno=True)


def bind(descriptor: int, target: Path) -> None:
    """Bind-mount an open file or directory at `target`, including its submounts. Raise `OSError` on failure."""
    _check_errno(
        _libc.mount(f"/proc/self/fd/{descriptor}".encode(), os.fsencode(target), None, _BIND | _RECURSIVE, None)
    )
    # Make the mount private, or unmounting a submount would also unmount it at the source.
    _check_errno(_libc.mount(None, os.fsencode(target), None, _PRIVATE | _RECURSIVE, None))


def overlay(target: Path, options: str) -> None:
    _check_errno(_libc.mount(b"overlay", os.fsencode(target), b"overlay", 0, os.fsencode(options)))


def path_of(descriptor: int) -> str:
    """Return the current path of an open file or directory."""
    return str(Path(f"/proc/self/fd/{descriptor}").readlink())


def make_read_only(top: Path) -> None:
    """Make a mount and all its submounts read-only. Docker before version 25 does this only for the top mount."""
    # The mount flags to preserve, for which `statvfs` and `mount` use the same numbers.
    kept = os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC | os.ST_NOATIME | os.ST_NODIRATIME
    for point in (top, *below(top)):
        flags = _BIND | _REMOUNT | _READ_ONLY | (os.statvfs(point).f_flag & kept)
        _check_errno(_libc.mount(None, os.fsencode(point), None, flags, None))


def supports_recursive_read_only() -> bool:
    """Return whether the kernel supports recursive read-only mounts (Linux 5.12+), which Docker 25 and later use."""
    return tuple(int(part) for part in re.findall(r"\d+", platform.release())[:2]) >= (5, 12)


def release(target: Path) -> None:
    """Unmount `target`, if mounted, with all mounts below it."""
    _libc.umount2(os.fsencode(target), _DETACH)


def below(directory: Path) -> Iterator[Path]:
    """Return the mount points below a directory."""
    return (mount.point for mount in _mount_points() if directory in mount.point.parents)


def is_mounted_at_host_path(directory: Path) -> bool:
    """Return whether `directory` is mounted into the agent's container at the same path that it has on the host.

    This is true after `docker run -v /srv/ci:/srv/ci`, where the mount's source equals its mount point. If a whole disk
    is mounted, the kernel reports the source as `/`, and that is accepted too.
    """
    enclosing = [mount for mount in _mount_points() if directory.is_relative_to(mount.point)]
    deepest = max(enclosing, key=lambda mount: len(mount.point.parts))
    if deepest.point == Path("/"):  # the directory is in the container's own file system
        return False
    return deepest.source in {Path("/"), deepest.point}


class _MountInfoLine(NamedTuple):
    source: Path  # the mounted directory, as a path within its own file system
    point: Path


def _mount_points() -> Iterator[_MountInfoLine]:
    """Yield each mount in /proc's mountinfo."""
    text = Path("/proc/thread-self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
    for line in text.splitlines():
        source, point = line.split()[3:5]  # as in `36 35 98:0 /source /point rw ...`
        yield _MountInfoLine(source=Path(_unescaped(source)), point=Path(_unescaped(point)))


def _unescaped(field: str) -> str:
    return _ESCAPED.sub(lambda octal: chr(int(octal[1], 8)), field)


def call_in_engine_namespace[T](socket_path: str | None, call: Callable[[], T]) -> T:
    """Run `call` in the mount namespace of the process that listens on `socket_path`. Requires root.

    The agent may have its own namespace (systemd's PrivateTmp= and ProtectSystem= create one). It then sees different
    directories than the engine, and the engine sees none of its mounts. Raise `OSError` if the engine's namespace
    cannot be entered.
    """
    may_enter = platforms.IS_LINUX and os.geteuid() == 0
    namespace = None if socket_path is None or not may_enter else _other_namespace(socket_path)
    if namespace is None:
        return call()
    outcome: list[T | BaseException] = []  # the thread appends the result of `call`, or the error

    def enter() -> None:
        try:
            # `setns` refuses a thread that shares its root directory with others, so unshare that first. Both calls
            # affect only the current thread, which exits afterwards.
            _check_errno(_libc.unshare(_SHARED_ROOT))
            _check_errno(_libc.setns(namespace, _MOUNTS))
            outcome.append(call())
        except BaseException as error:
            outcome.append(error)

    try:
        thread = threading.Thread(target=enter, name="mount where the engine is")
        thread.start()
        thread.join()
    finally:
        os.close(namespace)
    if isinstance(outcome[0], BaseException):
        raise outcome[0]
    return outcome[0]


def _other_namespace(socket_path: str) -> int | None:
    """Open the mount namespace of the container engine, and return the file descriptor.

    The engine is the process that listens on `socket_path`. Return None if the engine is in the agent's own mount
    namespace, or if nothing is listening.
    """
    with socket.socket(socket.AF_UNIX) as client:
        try:
            client.connect(socket_path)
        except OSError:
            return None
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, _uid, _gid = struct.unpack("3i", credentials)
    theirs = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    if os.path.samestat(os.fstat(theirs), Path("/proc/self/ns/mnt").stat()):
        os.close(theirs)
        return None
    return theirs


def _check_errno(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))

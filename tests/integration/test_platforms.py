"""Tests of the macOS branches of `pistage.platforms` that the simulation in tests/support/macos does not reach."""

import errno
import fcntl
import os
import socket
import stat
from pathlib import Path

import pytest

from pistage import platforms

F_FULLFSYNC = 51


@pytest.fixture(autouse=True)
def as_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platforms, "IS_MACOS", True)
    monkeypatch.setattr(platforms, "IS_LINUX", False)


@pytest.mark.parametrize(
    ("failure", "expected"),
    [(0, [F_FULLFSYNC]), (errno.ENOTSUP, [F_FULLFSYNC, "fsync"]), (errno.EIO, [F_FULLFSYNC, errno.EIO])],
)
def test_sync_flushes_the_drive_and_hides_no_disk_error(
    failure: int, expected: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[object] = []

    def control(fd: int, command: int) -> None:
        calls.append(command)
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("fsync"))
    monkeypatch.delattr(os, "fdatasync")
    try:
        platforms.sync_data(0)
    except OSError as error:
        calls.append(error.errno)
    assert calls == expected


def test_space_is_allocated_without_posix_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    with (tmp_path / "file").open("wb") as file:
        platforms.allocate(file.fileno(), 100_000)
    assert (tmp_path / "file").stat().st_size == 100_000


def test_private_file_is_closed_to_other_users_and_removed() -> None:
    with platforms.private_file("key") as name:
        assert (Path(name).read_text(), stat.S_IMODE(Path(name).parent.stat().st_mode)) == ("key", 0o700)
    assert not Path(name).parent.exists()


def test_keepalive_has_another_name_and_missing_options_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = socket.TCP_KEEPIDLE
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle, raising=False)
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT")
    with socket.socket() as connection:
        platforms.set_tcp_options(connection, USER_TIMEOUT=1000, KEEPIDLE=17)
        assert connection.getsockopt(socket.IPPROTO_TCP, idle) == 17

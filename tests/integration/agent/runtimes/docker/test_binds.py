"""Tests of which host directories a task may bind-mount into a Docker container.

Only directories that the agent's configuration allows can be mounted. A mount shows exactly the directory that was
checked, even if a task replaces the path with a symlink meanwhile.
"""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.binds import BindPolicy
from pistage.config.local_mounts import close_paths, open_paths, opened_paths
from pistage.core.plans.plan import FailureClass
from pistage.wire import new_id


@pytest.fixture
def allowed(tmp_path: Path) -> Path:
    directory = tmp_path / "open"
    (directory / "inner").mkdir(parents=True)
    (directory / "inner" / "file").write_text("inside")
    return directory


@pytest.fixture
def policy(tmp_path: Path, allowed: Path) -> Iterator[BindPolicy]:
    policy = BindPolicy([str(allowed)], tmp_path / "pins", "/run/docker.sock")
    yield policy
    policy.sweep([])
    assert not (tmp_path / "pins").is_dir() or list((tmp_path / "pins").iterdir()) == []


def refusal(policy: BindPolicy, source: str) -> str:
    with pytest.raises(ExecutionError) as caught:
        policy.pin(new_id(), source)
    assert caught.value.failure is FailureClass.REFUSED
    return caught.value.reason


def test_only_listed_directories_can_be_mounted(tmp_path: Path) -> None:
    policy = BindPolicy([], tmp_path, "/run/docker.sock")
    for source in ("/", "/etc", "..", "relative", ""):
        assert "bind_paths" in refusal(policy, source)
    assert "'docker: true' gives a task a private engine" in refusal(policy, "/var/run/docker.sock")


@pytest.mark.parametrize(
    "source", ["{0}/../secret", "{0}/inner/../../secret", "{0}x", "//etc", "{0}/../open/../secret"]
)
def test_path_that_escapes_the_allowed_directory_is_rejected(policy: BindPolicy, allowed: Path, source: str) -> None:
    (allowed.parent / "secret").mkdir()
    assert "bind_paths" in refusal(policy, source.format(allowed))


def test_allowed_directory_itself_is_mounted_without_an_intermediate_mount(policy: BindPolicy, allowed: Path) -> None:
    assert policy.pin(new_id(), f"{allowed}/") == str(allowed.resolve())


def test_symlink_below_an_allowed_directory_is_rejected(policy: BindPolicy, allowed: Path) -> None:
    (allowed / "link").symlink_to("/etc")
    (allowed / "inner" / "deep").symlink_to("/")
    assert "symbolic link" in refusal(policy, str(allowed / "link"))
    assert "symbolic link" in refusal(policy, str(allowed / "inner" / "deep" / "etc"))


def test_sockets_devices_and_pipes_are_never_mounted(policy: BindPolicy, allowed: Path) -> None:
    os.mkfifo(allowed / "pipe")
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(allowed / "s"))
        for name in ("pipe", "s"):
            assert "cannot be mounted" in refusal(policy, str(allowed / name))


def test_a_directory_with_the_engines_socket_is_refused(tmp_path: Path, allowed: Path) -> None:
    policy = BindPolicy([str(allowed)], tmp_path / "pins", str(allowed / "inner" / "docker.sock"))
    assert "engine's own socket" in refusal(policy, str(allowed))
    assert "engine's own socket" in refusal(policy, str(allowed / "inner"))


def test_binds_are_rejected_for_a_remote_engine(tmp_path: Path, allowed: Path) -> None:
    assert "another machine" in refusal(BindPolicy([str(allowed)], tmp_path, None), str(allowed))


@pytest.mark.root
def test_checked_directory_stays_mounted_if_its_path_is_swapped_later(policy: BindPolicy, allowed: Path) -> None:
    attempt = new_id()
    pinned = Path(policy.pin(attempt, str(allowed / "inner")))
    (allowed / "inner").rename(allowed / "moved")
    (allowed / "inner").symlink_to("/etc")
    assert [file.name for file in pinned.iterdir()] == ["file"]
    policy.unpin(attempt)
    assert not pinned.exists()
    assert (allowed / "moved" / "file").read_text() == "inside", "what was pinned is untouched"


@pytest.mark.root
def test_a_single_file_can_be_mounted(policy: BindPolicy, allowed: Path) -> None:
    assert Path(policy.pin(new_id(), str(allowed / "inner" / "file"))).read_text() == "inside"


@pytest.fixture
def disk(allowed: Path) -> Iterator[Path]:
    """Mount a tmpfs below the allowed directory."""
    disk = allowed / "inner" / "a disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "disk", disk], check=True)
    (disk / "file").write_text("on it")
    yield disk
    assert (disk / "file").exists(), "it stays where it was, whatever was pinned"
    subprocess.run(["umount", disk], check=True)


@pytest.mark.root
@pytest.mark.parametrize("name", ["inner", "."])
def test_submounts_are_visible_and_inherit_read_only(policy: BindPolicy, allowed: Path, disk: Path, name: str) -> None:
    attempt = new_id()
    below = disk.relative_to(allowed / name)
    assert (Path(policy.pin(attempt, str(allowed / name))) / below / "file").read_text() == "on it"
    closed = Path(policy.pin(attempt, str(allowed / name), is_read_only=True))
    for directory in (closed, closed / below):
        with pytest.raises(OSError, match="Read-only file system"):
            (directory / "new").touch()
    (disk / "new").touch()
    policy.unpin(attempt)


#: A fake engine that listens in its own mount namespace, where the allowed directory has different content.
ENGINE = """
mount -t tmpfs other "$1/inner" && echo theirs >"$1/inner/file" && exec "$2" -c '
import socket, sys
listening = socket.socket(socket.AF_UNIX)
listening.bind(sys.argv[1])
listening.listen()
print("listens", flush=True)
sys.stdin.read()
' "$3"
"""


@pytest.mark.root
def test_checked_directory_is_mounted_in_the_mount_namespace_of_the_engine(tmp_path: Path, allowed: Path) -> None:
    socket_path = str(tmp_path / "engine.sock")
    words = ["unshare", "--mount", "--propagation", "private", "/bin/sh", "-c", ENGINE, "sh", allowed, sys.executable]
    with subprocess.Popen([*words, socket_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as engine:
        assert engine.stdout is not None and engine.stdout.readline() == b"listens\n"
        policy, attempt = BindPolicy([str(allowed)], tmp_path / "pins", socket_path), new_id()
        pinned = Path(policy.pin(attempt, str(allowed / "inner")))
        assert Path(f"/proc/{engine.pid}/root{pinned}/file").read_text() == "theirs\n"
        assert list(pinned.iterdir()) == [], "it is mounted there, not here"
        policy.unpin(attempt)
        assert not pinned.exists()
        engine.communicate()


@pytest.mark.root
def test_symlink_race_cannot_escape_the_allowed_directory(policy: BindPolicy, allowed: Path) -> None:
    """One thread swaps a directory for a link and back as fast as it can; no pin ever shows the link's target."""
    outside = allowed.parent / "outside"
    outside.mkdir()
    (outside / "secret").write_text("secret")
    contested, spare, link = allowed / "inner", allowed / "spare", allowed / "link"
    link.symlink_to(outside)
    has_ended = threading.Event()

    def swap() -> None:
        while not has_ended.is_set():
            contested.rename(spare)
            link.rename(contested)
            contested.rename(link)
            spare.rename(contested)

    swapper = threading.Thread(target=swap)
    swapper.start()
    pinned = refused = 0
    try:
        for number in range(50_000):
            if number >= 400 and pinned and refused:
                break
            attempt = new_id()
            try:
                names = [file.name for file in Path(policy.pin(attempt, str(contested))).iterdir()]
                assert names == ["file"]
                pinned += 1
            except ExecutionError:
                refused += 1
            finally:
                policy.unpin(attempt)
    finally:
        has_ended.set()
        swapper.join()
    assert pinned and refused, "the race must be one"


def test_temporarily_allowed_path_is_mountable_until_it_is_withdrawn(tmp_path: Path, allowed: Path) -> None:
    agent = tmp_path / "agent"
    policy = BindPolicy([], tmp_path / "pins", "/run/docker.sock", lambda: opened_paths(agent))
    assert "bind_paths" in refusal(policy, str(allowed))
    for _ in range(2):
        open_paths(agent, [str(allowed), "/a\nb"])
    assert opened_paths(agent) == (str(allowed), "/a\nb")
    assert policy.pin(new_id(), str(allowed)) == str(allowed.resolve())
    close_paths(agent)
    assert "bind_paths" in refusal(policy, str(allowed))

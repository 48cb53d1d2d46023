"""Runs `pistage` on a simulated Mac."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.ports import no_registry

SITE = Path(__file__).with_name("site")


@pytest.fixture
def mac_path() -> Iterator[Path]:
    """Yield a temporary directory that the simulation allows. `tmp_path` may be in /dev/shm, which a Mac lacks."""
    with tempfile.TemporaryDirectory(prefix="pistage-mac.") as directory:
        yield Path(directory)


class Laptop:
    """Starts commands with the home directory `home`, after the words of `prefix`."""

    def __init__(self, home: Path, engine: str, prefix: tuple[str, ...] = ()) -> None:
        self.home, self._prefix = home, prefix
        self._environ = {"PATH": os.environ["PATH"], "HOME": str(home), "DOCKER_HOST": engine, "PYTHONPATH": str(SITE)}
        self._environ |= no_registry()

    def start(self, *words: str, at: str = ".") -> subprocess.Popen[str]:
        """Start `pistage` in the directory `at` of the home directory, with stderr merged into stdout."""
        argv = [*self._prefix, "env", "-C", str(self.home / at), sys.executable, "-m", "pistage", *words]
        pipe = subprocess.PIPE
        return subprocess.Popen(argv, env=self._environ, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)

    def pistage(self, *words: str, at: str = ".", text: str = "") -> tuple[int, str]:
        """Run `pistage` with `text` on stdin, and return its exit code and output."""
        with self.start(*words, at=at) as process:
            output, _ = process.communicate(text)
        return process.returncode, output

    def shell(self, script: str) -> str:
        """Run a shell script in the home directory, and return its output."""
        argv = [*self._prefix, "env", "-C", str(self.home), "sh", "-ec", script]
        return subprocess.run(argv, env=self._environ, stdout=subprocess.PIPE, text=True, check=True).stdout


@contextmanager
def a_laptop_apart(directory: Path, engine: str) -> Iterator[Laptop]:
    """Yield a laptop whose home directory is invisible to the engine, and behind a link as /tmp is. Requires root.

    The engine sees the content that `directory / "private"` had before.
    """
    (private := directory / "private").mkdir(exist_ok=True)
    (home := directory / "home").symlink_to(private)
    script = 'mount -t tmpfs home "$0" && echo mounted && exec cat'
    argv = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", script, str(private)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None and holder.stdout.readline() == "mounted\n"
        yield Laptop(home, engine, ("nsenter", f"--mount=/proc/{holder.pid}/ns/mnt"))

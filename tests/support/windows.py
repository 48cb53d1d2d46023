"""Runs Pistage as on Windows: in a simulation that removes what Windows lacks, or with Windows CPython under Wine."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support import program
from tests.support.paths import ROOT
from tests.support.suite.needs import require

SIMULATION = """
import os, sys
os.supports_dir_fd.clear()  # before shutil chooses how to remove directories
import asyncio, select, shutil, signal, socket, subprocess, tempfile, time
for name in "fcntl grp pty pwd resource termios tty".split():
    sys.modules[name] = None
for module, names in {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_PATH chown fchmod fdatasync getegid geteuid getgid getuid killpg"
    " memfd_create pread pwrite statvfs uname",
    select: "PIPE_BUF POLLOUT poll",
    signal: "SIGHUP SIGKILL SIGQUIT SIGWINCH",
    time: "CLOCK_BOOTTIME clock_gettime_ns",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
from pistage import platforms
platforms.IS_LINUX, platforms.IS_WINDOWS = False, True
"""
MAIN = "from pistage.__main__ import main\nmain()"


class Windows(NamedTuple):
    """A Python that behaves as on Windows once it has run `prelude`, and the directory that it works in."""

    executable: str
    prelude: str
    directory: Path
    environ: dict[str, str]

    def command(self, code: str = MAIN) -> tuple[str, ...]:
        return self.executable, "-c", f"{self.prelude}\n{code}"

    async def call(self, *words: str, stdin: bytes = b"", code: str = MAIN) -> tuple[int, bytes, str]:
        """Run `pistage WORDS`, or the Python `code`. Return the exit code, stdout and stderr."""
        status, out, err = await program.call(
            words, self.environ, directory=self.directory, stdin=stdin, program=self.command(code)
        )
        return status, out, err.decode()

    async def output(self, *words: str, stdin: bytes = b"", code: str = MAIN) -> bytes:
        """Run a command that must succeed, and return its stdout."""
        status, out, err = await self.call(*words, stdin=stdin, code=code)
        assert status == 0, err
        return out


@contextmanager
def a_windows(kind: str, directory: Path) -> Iterator[Windows]:
    """Yield a `simulated` Windows or one under `wine`. If Wine is not installed, skip the test (fail in CI)."""
    (directory := directory / "Anaïs K").mkdir()
    # Under Wine, these paths are relative to the current drive, which holds the whole file system.
    own = {"XDG_CONFIG_HOME": str(directory / "config"), "XDG_DATA_HOME": str(directory / "data")}
    environ = own | {"PATH": os.environ["PATH"], "HOME": str(directory), "PYTHONPATH": str(ROOT)}
    environ |= {name: os.environ[name] for name in ("DOCKER_HOST",) if name in os.environ}
    if kind == "simulated":
        yield Windows(sys.executable, SIMULATION, directory, environ)
        return
    python = require("wine")
    # Wine runs as long as one of its programs does. Otherwise every command would start it again.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([python, "-uc", "import sys; print(); sys.stdin.read()"], env=environ, **pipes) as idle:
        assert idle.stdout is not None and idle.stdout.readline(), "Wine did not start"
        yield Windows(python, "", directory, environ)

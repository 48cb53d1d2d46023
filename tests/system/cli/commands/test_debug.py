"""Tests of `pistage debug` as a real process, on a pseudo-terminal and on pipes."""

import fcntl
import os
import signal
import struct
import subprocess
import termios
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support import program
from tests.support.master.fakes import TOKEN, a_master
from tests.support.master.shells import at_work
from tests.support.paths import ROOT
from tests.support.waiting import until


class AtTerminal:
    """A CLI command that runs with a new pseudo-terminal as its controlling terminal."""

    def __init__(self, environ: Mapping[str, str], *words: str) -> None:
        self.keys, self.theirs = os.openpty()
        os.set_blocking(self.keys, False)
        self.resize(24, 91)
        self.modes = termios.tcgetattr(self.theirs)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.theirs)
        argv = ["setsid", "--ctty", *program.PISTAGE, *words]
        self.process = subprocess.Popen(argv, env=environ, cwd=ROOT, **streams)
        self.screen = b""

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.keys, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    async def shows(self, text: bytes, *, after: bytes = b"") -> None:
        def is_shown() -> bool:
            with suppress(BlockingIOError):
                self.screen += os.read(self.keys, 65_536)
            return text in self.screen

        os.write(self.keys, after)
        await until(is_shown)

    async def exit_code(self) -> int:
        """Wait for the command, assert that it restored the terminal modes, and return its exit code."""
        await until(lambda: self.process.poll() is not None)
        assert termios.tcgetattr(self.theirs) == self.modes
        return self.process.returncode


@contextmanager
def at_terminal(environ: Mapping[str, str], *words: str) -> Iterator[AtTerminal]:
    verb = AtTerminal(environ, *words)
    try:
        yield verb
    finally:
        print(verb.screen.decode(errors="replace"))
        verb.process.kill()
        verb.process.wait()
        os.close(verb.keys)
        os.close(verb.theirs)


@pytest.fixture
async def environ(tmp_path: Path) -> AsyncIterator[dict[str, str]]:
    """Yield the environment variables for a cluster in which Waits#1 is running."""
    async with a_master(tmp_path / "master") as api, at_work(api, tmp_path):
        own = {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN, "TERM": "vt100", "HOME": str(tmp_path)}
        yield {name: value for name, value in os.environ.items() if not name.startswith("PISTAGE_")} | own


async def test_terminal_relays_size_keys_and_exit_code_then_is_restored(environ: dict[str, str]) -> None:
    with at_terminal(environ, "debug", "Waits#1") as verb:
        await verb.shows(b"runs as the agent's user on the agent's machine")
        await verb.shows(b"main vt100 24 91", after=b"PS1='[$?] '; echo $PISTAGE_TASK $TERM $(stty size)\n")
        waits = b"""sh -c 'until test "$(stty size)" = "50 132"; do sleep 0.1; done; echo re""sized; exec cat'\n"""
        verb.resize(50, 132)
        await verb.shows(b"resized", after=waits)
        await verb.shows(b"again\r\nagain", after=b"again\n")
        # Wait for the prompt: until `cat` has died, it can still read the next line.
        await verb.shows(b"[130]", after=b"\x03")
        os.write(verb.keys, b"exit $(($? + 1))\n")
        assert await verb.exit_code() == 131
    with at_terminal(environ, "debug", "-t", "Waits#1/main", "--", "sh", "-c", "tty; sleep 1000") as verb:
        await verb.shows(b"/dev/pts/")
        assert termios.tcgetattr(verb.theirs) != verb.modes
        verb.process.send_signal(signal.SIGTERM)
        assert await verb.exit_code() == 130
    with at_terminal(environ, "debug", "-t", "Waits#1", "--", "sh", "-c", "tty; sleep 1000") as verb:
        await verb.shows(b"/dev/pts/")
        assert (await program.call(["cancel", "Waits#1"], environ))[0] == 0
        await verb.shows(b"the shell has ended: the last step in its container has ended")
        assert await verb.exit_code() == 2


async def test_piped_command_has_exact_streams_and_marks_the_run_debugged(environ: dict[str, str]) -> None:
    data = bytes(range(256)) * 4_000
    words = ["debug", "Waits#1/main", "--", "sh", "-c", r"cat; printf 'a\r\n\033' >&2; exit 9"]
    assert await program.call(words, environ, stdin=data) == (9, data, b"a\r\n\x1b")
    assert (
        b"debugged a user with the cluster token opened a debug shell in Waits#1, first in task main"
        in (await program.call(["show", "Waits#1"], environ))[1]
    )

"""Runs the subprocesses of `scripts/test`, with deadlines, and records their times."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Final

from tests.support.paths import ROOT

REPORT: Final = ROOT / "build/suite.txt"
_SET_UP_TIMEOUT_S: Final = 3_600
#: pytest needs this long to stop the servers of interrupted tests on a busy machine.
_STOP_GRACE_S: Final = 120


class SetUpError(Exception):
    """Something that tests need could not be installed or started."""


def announce(line: str) -> None:
    """Print a line, and append it to the report."""
    print(f"test: {line}", file=sys.stderr, flush=True)
    _record(line)


async def run_command(
    words: Sequence[object],
    environ: Mapping[str, str] | None = None,
    stdout: IO[bytes] | None = None,
    stderr: IO[bytes] | None = None,
) -> int:
    """Run a command and return its exit code. Cancellation interrupts its process group, as Ctrl-C does."""
    process = await asyncio.create_subprocess_exec(
        *map(str, words),
        cwd=ROOT,
        env=environ,
        stdin=subprocess.DEVNULL if stdout else None,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
    )
    try:
        return await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError, TimeoutError):
            os.killpg(process.pid, signal.SIGINT)
            await asyncio.wait_for(process.wait(), _STOP_GRACE_S)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        raise


async def run_quietly(*words: object, **variables: str) -> str:
    """Run a set-up command and return the last line of its output. Raise `SetUpError` with all output if it fails."""
    command, began = shlex.join(map(str, words)), time.monotonic()
    # Files instead of pipes, which a server that the command starts could keep open.
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        try:
            async with asyncio.timeout(_SET_UP_TIMEOUT_S):
                code = await run_command(words, os.environ | variables, stdout, stderr)
            failure = f"ended with {code}" if code else ""
        except TimeoutError:
            failure = f"did not end in {_SET_UP_TIMEOUT_S} s"
        _record(f"{time.monotonic() - began:7.1f} s  {command}")
        if failure:
            raise SetUpError(f"`{command}` {failure}:\n{read_output(stdout)}{read_output(stderr)}".rstrip())
        return read_output(stdout).rstrip().rpartition("\n")[2]


def read_output(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def _record(line: str) -> None:
    with REPORT.open("a", encoding="utf-8") as report:
        print(line, file=report)

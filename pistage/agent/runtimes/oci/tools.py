"""Finds and runs the external programs that the oci runtime needs, with a timeout."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import Sequence
from typing import Final

from pistage.core.values.text import end_of

_CALL_TIMEOUT_S: Final = 60.0
_SUMMARY_CHARS: Final = 600


class ToolError(Exception):
    """An external program failed. The message is its error output."""


def tool_environment() -> dict[str, str]:
    """Return the environment for external programs.

    It has none of the agent's secrets, and its PATH includes the sbin directories, which Debian omits for ordinary
    users.
    """
    return {"PATH": f"{os.environ.get('PATH') or os.defpath}:/usr/local/sbin:/usr/sbin:/sbin", "LC_ALL": "C"}


def find_tool(name: str) -> str | None:
    """Return the path of a program, or None if it is not installed."""
    return shutil.which(name, path=tool_environment()["PATH"])


def find_programs() -> list[str]:
    """Return the paths of runc and crun, if installed, in order of preference."""
    return [path for name in ("runc", "crun") if (path := find_tool(name)) is not None]


def output_summary(output: bytes) -> str:
    """Return the end of a program's output as a single line."""
    return end_of("; ".join(output.decode("utf-8", "replace").strip().splitlines()), _SUMMARY_CHARS)


async def call_tool(argv: Sequence[str], *, stdin: bytes = b"", timeout_s: float = _CALL_TIMEOUT_S) -> bytes:
    """Run a program and return its stdout. Raise `ToolError` if it fails, and kill it on cancellation."""
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=pipe, stdout=pipe, stderr=pipe, env=tool_environment(), cwd="/", start_new_session=True
        )
    except OSError as error:
        raise ToolError(f"{argv[0]}: {error.strerror}") from None
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate(stdin)
    except BaseException as error:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()
        if isinstance(error, TimeoutError):
            raise ToolError(f"{argv[0]} did not end within {timeout_s:g} s") from None
        raise
    if process.returncode:
        raise ToolError(output_summary(errors) or f"{argv[0]} ended with exit code {process.returncode}")
    return output

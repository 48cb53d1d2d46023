"""Programs of the machine that the runtime calls: where they are, and calls with a deadline."""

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
_SAID_CHARS: Final = 600


class ToolError(Exception):
    """A program of the machine failed. The text is what it said."""


def tool_environment() -> dict[str, str]:
    """The environment of such programs: none of the agent's secrets, and a PATH with what Debian keeps from users."""
    return {"PATH": f"{os.environ.get('PATH') or os.defpath}:/usr/local/sbin:/usr/sbin:/sbin", "LC_ALL": "C"}


def find_tool(name: str) -> str | None:
    """The path of a program; None if it is not installed."""
    return shutil.which(name, path=tool_environment()["PATH"])


def find_programs() -> list[str]:
    """The paths of runc and crun, as far as they are installed, the preferred one first."""
    return [path for name in ("runc", "crun") if (path := find_tool(name)) is not None]


def said_by(output: bytes) -> str:
    """The end of a program's output, on one line."""
    return end_of("; ".join(output.decode("utf-8", "replace").strip().splitlines()), _SAID_CHARS)


async def call_tool(argv: Sequence[str], *, stdin: bytes = b"", timeout_s: float = _CALL_TIMEOUT_S) -> bytes:
    """Run a program and return its standard output; ToolError if it fails. A caller that is cancelled kills it."""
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
        raise ToolError(said_by(errors) or f"{argv[0]} ended with exit code {process.returncode}")
    return output

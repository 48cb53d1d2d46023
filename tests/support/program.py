"""Runs Pistage as users do: `python -m pistage` in a separate process."""

import asyncio
import contextlib
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Final

from tests.support.paths import ROOT

PISTAGE: Final = (sys.executable, "-m", "pistage")
#: Number of `start` calls in this process, by CLI command.
started: Final[Counter[str]] = Counter()


def start(
    words: Sequence[str],
    environ: Mapping[str, str],
    log: BinaryIO | None = None,
    *,
    prefix: Sequence[str] = (),
    program: Sequence[str] = PISTAGE,
) -> subprocess.Popen[bytes]:
    """Start `pistage WORDS` in a new session, with stdout and stderr in `log`. The caller must stop it."""
    started.update(words[:1])
    if shutil.disk_usage(tempfile.gettempdir()).free < 3 << 30:  # by default, servers might refuse all work
        environ = {"PISTAGE_DISK_FREE_MIN": "1Mi", **environ}
    return subprocess.Popen(
        [*prefix, *program, *words],
        env=_with_bytecode(environ),
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
    )


async def call(
    words: Sequence[str],
    environ: Mapping[str, str],
    *,
    directory: Path = ROOT,
    stdin: bytes | None = None,
    program: Sequence[str] = PISTAGE,
) -> tuple[int, bytes, bytes]:
    """Run `pistage WORDS` and return its exit code, stdout and stderr. Cancellation kills the process."""
    process = await asyncio.create_subprocess_exec(
        *program,
        *words,
        env=_with_bytecode(environ),
        cwd=directory,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    try:
        out, err = await process.communicate(stdin or b"")
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
        raise
    return await process.wait(), out, err


def _with_bytecode(environ: Mapping[str, str]) -> dict[str, str]:
    """Allow bytecode caching, as in an installation. Otherwise every start would compile all sources."""
    return {name: value for name, value in environ.items() if name != "PYTHONDONTWRITEBYTECODE"}

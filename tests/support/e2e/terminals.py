"""Runs a CLI command in the background, as in a second terminal."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support import program
from tests.support.e2e.processes import until


@asynccontextmanager
async def in_a_terminal(environ: Mapping[str, str], log: Path, *words: str) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Run a CLI command during the block, with its output in `log`."""
    with log.open("wb") as file:
        process = program.start(words, environ, file)
    try:
        yield process
    finally:
        process.kill()
        await asyncio.to_thread(process.wait)


async def said(process: subprocess.Popen[bytes], log: Path, text: str) -> None:
    await until(lambda: process.poll() is not None or text in log.read_text())
    assert text in log.read_text()

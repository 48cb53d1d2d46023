"""Finds and runs the real programs that `scripts/services` installs."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest


def installed(name: str, program: str = "") -> str:
    """Return the path of the program that `scripts/services/NAME` installs, or skip the test (fail in CI)."""
    variable = f"PISTAGE_TEST_{name.upper().replace('-', '_')}"
    path = shutil.which(os.environ.get(variable) or program or name)
    leave_out = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
    return path or leave_out(f"no {name}: export {variable}=$(scripts/services/{name} install DIR)")


@contextmanager
def serving(words: Sequence[object], log: Path, **environ: str) -> Iterator[None]:
    """Run a server and its children during the block, and show its log if the test fails."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            list(map(str, words)), stdout=output, stderr=output, env=os.environ | environ, start_new_session=True
        )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}")

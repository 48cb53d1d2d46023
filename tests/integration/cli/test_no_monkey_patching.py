"""Tests that the real program monkey-patches neither Python nor a library, and has the same classes as in-process
tests.
"""

import json
import os
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cli import patch_detector


@contextmanager
def watched(report: Path, *argv: str) -> Iterator[subprocess.Popen[str]]:
    """Run the program during the block, then stop it and check its report."""
    environ = {"PATH": os.environ["PATH"], "HOME": str(report.parent), "PISTAGE_DATA_DIR": f"{report}.data"}
    command = [sys.executable, "-P", patch_detector.__file__, str(report), *argv]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                process.terminate()
                process.communicate(timeout=240)
    found = json.loads(report.read_text(encoding="utf-8"))
    assert found["replaced"] == []
    assert found["classes"] == {
        name: patch_detector.methods_of(pkgutil.resolve_name(name)) for name in found["classes"]
    }


def greet(tmp_path: Path, *options: str) -> None:
    with watched(tmp_path / "run", "run", *options, "-") as run:
        printed, said = run.communicate("name: x\nrun: echo hello", timeout=240)
        assert (run.returncode, printed) == (0, "hello\n"), said


def test_local_run_patches_nothing(tmp_path: Path) -> None:
    greet(tmp_path, "--runtime", "host")
    assert "pistage.wire.session:Assign" in json.loads((tmp_path / "run").read_text(encoding="utf-8"))["classes"]


def test_master_and_agent_patch_nothing(tmp_path: Path) -> None:
    with watched(tmp_path / "master", "serve", "--role", "master", "--listen", "127.0.0.1:0") as master:
        assert master.stderr is not None
        url = next(found[1] for line in master.stderr if (found := re.search(r"listens url=(\S+)", line)))
        on_host = ("--runtime", "host", "--allow-host-runtime")
        with watched(tmp_path / "agent", "serve", "--role", "agent", "--masters", url, *on_host):
            greet(tmp_path, "--server", url)

"""The separate Debian 13 machine of `scripts/services/machine`, which has cgroup v2, systemd and current engines."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT


def require_machine() -> Path:
    """Return the directory of the running machine. If there is none, skip the test (fail in CI)."""
    if named := os.environ.get("PISTAGE_TEST_MACHINE"):
        return Path(named)
    missing = "no machine: PISTAGE_TEST_MACHINE names a directory of `scripts/services/machine start`"
    if os.environ.get("CI") == "true":
        pytest.fail(missing)
    pytest.skip(missing)


def in_machine(script: str, stdin: bytes = b"") -> str:
    """Run a shell script as root in the machine, assert that each command succeeds, and return the output."""
    command = [ROOT / "scripts/services/machine", "run", require_machine(), f"set -e\n{script}"]
    done = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    output = done.stdout.decode(errors="replace")
    assert done.returncode == 0, output
    return output

"""The separate Debian 13 machine of `scripts/services/machine`, which has cgroup v2, systemd and current engines."""

import subprocess
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.suite.needs import require


def require_machine() -> Path:
    """Return the directory of the running machine."""
    return Path(require("machine"))


def in_machine(script: str, stdin: bytes = b"") -> str:
    """Run a shell script as root in the machine, assert that each command succeeds, and return the output."""
    command = [ROOT / "scripts/services/machine", "run", require_machine(), f"set -e\n{script}"]
    done = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    output = done.stdout.decode(errors="replace")
    assert done.returncode == 0, output
    return output

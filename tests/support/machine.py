"""The separate Debian 13 machine of `scripts/services/machine`, which has cgroup v2, systemd and current engines."""

import fcntl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.executable import require_executable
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


@contextmanager
def installed_executable() -> Iterator[None]:
    """Install the executable in the machine. It has one /etc/pistage and one set of units, so other workers wait."""
    with (require_machine() / "installation.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        in_machine("cat >/usr/local/bin/pistage; chmod +x /usr/local/bin/pistage", require_executable().read_bytes())
        yield

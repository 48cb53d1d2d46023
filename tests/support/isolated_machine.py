"""An isolated machine for a test: a network namespace with loopback, one extra address and no external route.

Its mounts are shared, as under systemd, so an unmount in a copied namespace propagates to this machine.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.suite.needs import require

#: The address of a test server that represents an external host, from the documentation range (RFC 5737).
OUTSIDE = "198.51.100.1"
#: The DNS resolver, if the test starts one. Like systemd's, it listens on loopback.
RESOLVER = "127.0.0.53"
_SETUP = f"""
ip link set lo up
ip address add {OUTSIDE}/32 dev lo
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
mount --bind "$1" /etc/resolv.conf
mount --make-rshared /
shift
exec "$@"
"""


def on_own_machine(directory: Path) -> list[str]:
    """Return a command prefix that runs on a new isolated machine. Skips the test unless it runs as root."""
    require("root")
    settings = directory / "resolv.conf"
    settings.write_text(f"nameserver {RESOLVER}\nsearch example.test\n")
    settings.chmod(0o644)
    return ["unshare", "--net", "--mount", "--", "/bin/sh", "-ec", _SETUP, "sh", str(settings)]


@contextmanager
def a_machine_with(directory: Path, servers: Sequence[str], ports: Sequence[int]) -> Iterator[list[str]]:
    """Start an isolated machine on which the shell commands `servers` listen at `ports`.

    Yield a command prefix that runs there.
    """
    listening = [f"until ss -Hltn sport = {port} | grep -q .; do sleep 0.05; done" for port in ports]
    # The shell stops the servers when its input closes, which also happens if the test is killed.
    script = "\n".join(["trap 'kill 0' EXIT", *(f"{one} >&2 &" for one in servers), *listening, "echo ready", "read _"])
    words = [*on_own_machine(directory), "/bin/sh", "-c", script]
    with (
        (directory / "machine.log").open("wb") as log,
        subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, process_group=0) as machine,
    ):
        assert machine.stdout is not None
        assert machine.stdout.readline() == b"ready\n", (directory / "machine.log").read_text()
        yield ["nsenter", f"--target={machine.pid}", "--net", "--mount", "--"]

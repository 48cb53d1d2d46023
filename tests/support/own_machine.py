"""A machine of a test's own: a network namespace with loopback, one more address, and no way to anything else."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

#: Where a server of the test stands for one outside. The range is for documentation (RFC 5737).
OUTSIDE = "198.51.100.1"
#: The machine's resolver, if the test starts one: on loopback, as that of systemd is.
RESOLVER = "127.0.0.53"
_SETUP = f"""
ip link set lo up
ip address add {OUTSIDE}/32 dev lo
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
mount --bind "$1" /etc/resolv.conf
shift
exec "$@"
"""


def on_own_machine(directory: Path) -> list[str]:
    """The words before a command that put it on a new such machine. Skips the test unless it runs as root."""
    if os.geteuid() != 0:
        pytest.skip("only root can make a machine")
    settings = directory / "resolv.conf"
    settings.write_text(f"nameserver {RESOLVER}\nsearch example.test\n")
    settings.chmod(0o644)
    return ["unshare", "--net", "--mount", "--", "/bin/sh", "-ec", _SETUP, "sh", str(settings)]

"""Network partitions: each master gets a network namespace on one bridge, where packets can be dropped in either
direction.

Agents can have a namespace too. Those without one are on the host's side of the bridge and cannot be partitioned. Needs
root, `ip`, `iptables` and `nsenter`. The bridge has its own namespace, so the host's firewall rules do not apply and
the host sees only one end of one link.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

_PORT: Final = 8470


def is_possible() -> bool:
    """Return whether this process can create network namespaces."""
    if os.geteuid() != 0 or not all(shutil.which(tool) for tool in ("ip", "iptables", "nsenter")):
        return False
    name = f"pc{os.getpid()}try"
    if subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False).returncode:
        return False
    return subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False).returncode == 0


class Namespaces:
    """A `Network` of namespaces, created and removed by `namespaces`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = list(names)
        self._id = f"pc{os.getpid()}"
        self._subnet = f"10.{77 + os.getpid() // 250 % 100}.{os.getpid() % 250}"
        self._hosts = {name: f"{self._subnet}.{n}" for n, name in enumerate(self._names, start=2)}

    def address(self, name: str) -> str:
        return f"{self._hosts[name]}:{_PORT}"

    def space(self, name: str) -> str | None:
        return self._space(name) if name in self._hosts else None

    def cut(self, source: str, target: str) -> None:
        """Drop all packets from `source` to `target`. The other direction stays open."""
        self._iptables(target, "-A", "INPUT", "-s", self._hosts[source], "-j", "DROP")

    def isolate(self, name: str) -> None:
        """Drop all packets to and from `name`, including those of clients and agents."""
        self._iptables(name, "-A", "INPUT", "-j", "DROP")
        self._iptables(name, "-A", "OUTPUT", "-j", "DROP")

    def heal(self) -> None:
        """Remove all partitions."""
        for name in self._names:
            self._iptables(name, "-F")

    def _iptables(self, name: str, *arguments: str) -> None:
        _run("ip", "netns", "exec", self._space(name), "iptables", "-w", "5", *arguments)

    def _space(self, name: str) -> str:
        return f"{self._id}{name}"

    def make(self) -> None:
        hub = self._space("hub")
        _run("ip", "netns", "add", hub)
        _run("ip", "-n", hub, "link", "add", "bridge", "type", "bridge")
        _run("ip", "-n", hub, "link", "set", "bridge", "up")
        outside = f"{self._id}x"  # at most 15 characters
        _run("ip", "link", "add", outside, "type", "veth", "peer", "name", "outside", "netns", hub)
        _run("ip", "-n", hub, "link", "set", "outside", "master", "bridge", "up")
        _run("ip", "addr", "add", f"{self._subnet}.1/24", "dev", outside)
        _run("ip", "link", "set", outside, "up")
        for name, host in self._hosts.items():
            space = self._space(name)
            _run("ip", "netns", "add", space)
            _run("ip", "-n", space, "link", "add", "eth0", "type", "veth", "peer", "name", name, "netns", hub)
            _run("ip", "-n", hub, "link", "set", name, "master", "bridge", "up")
            _run("ip", "-n", space, "addr", "add", f"{host}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                _run("ip", "-n", space, "link", "set", device, "up")

    def remove(self) -> None:
        """Remove the parts of the network that exist. Links disappear with their namespaces."""
        subprocess.run(["ip", "link", "del", f"{self._id}x"], capture_output=True, check=False)
        for name in [*self._names, "hub"]:
            subprocess.run(["ip", "netns", "del", self._space(name)], capture_output=True, check=False)


@contextmanager
def namespaces(names: Iterable[str]) -> Iterator[Namespaces]:
    """Create the network for the duration of the block."""
    network = Namespaces(names)
    try:
        network.make()
        yield network
    finally:
        network.remove()


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")

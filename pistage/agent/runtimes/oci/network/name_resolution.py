"""Name resolution in OCI containers: /etc/hosts, which lists the members of its networks, and /etc/resolv.conf."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

HOST_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}")
LOCAL_HOSTS: Final = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
#: A container can write to its own hosts file. Names beyond this offset are not removed.
_HOSTS_BYTES_MAX: Final = 1024**2
_SERVERS_MAX: Final = 3  # resolvers ignore further name servers


def host_line(address: str, names: Iterable[str]) -> str:
    """Return the /etc/hosts line for an address."""
    return f"{address}\t{' '.join(dict.fromkeys(names))}\n"


def add_host(hosts: Path, line: str) -> None:
    """Append a line to a running container's hosts file. Do nothing if the container made it unwritable."""
    with contextlib.suppress(OSError), hosts.open("a", encoding="ascii") as file:
        file.write(line)


def remove_host(hosts: Path, address: str) -> None:
    """Remove an IP address from a hosts file, by overwriting its lines with comments of the same length.

    No other line moves, so a process that reads the file at the same time still finds every other name.
    """
    with contextlib.suppress(OSError), hosts.open("r+b", buffering=0) as file:
        pattern = rb"(?m)^%b\t.*" % re.escape(address.encode())  # a whole line that starts with the address and a tab
        for line in re.finditer(pattern, file.read(_HOSTS_BYTES_MAX)):
            file.seek(line.start())
            file.write(b"#".ljust(len(line[0])))


def resolver_settings(of_machine: str, forwarder: str) -> str:
    """Return the text of a container's resolv.conf, given the text of the machine's, `of_machine`.

    `forwarder` is the address of a DNS proxy. That address replaces the machine's first IPv4 name server, which may be
    on loopback and may change. Each other server is retained if a container can reach that server. If `forwarder` is
    "", the first server is treated like the others.
    """
    machine_servers = []
    other_lines = []
    for words in map(str.split, of_machine.splitlines()):
        if len(words) < 2:
            continue
        if words[0] == "nameserver":
            with contextlib.suppress(ValueError):
                machine_servers.append(IPv4Address(words[1]))
        elif words[0] in ("search", "domain", "options"):
            other_lines.append(" ".join(words))
    servers = [forwarder, *_reachable(machine_servers[1:])] if forwarder else _reachable(machine_servers)
    server_lines = [f"nameserver {server}" for server in servers[:_SERVERS_MAX]]
    return "".join(f"{line}\n" for line in [*server_lines, *other_lines])


def container_resolver_settings(forwarder: str, root: Path = Path("/")) -> str:
    """Read the machine's /etc/resolv.conf (under `root`), and return a version for a container.

    `forwarder` is the address of slirp4netns's DNS proxy. The proxy is not used if resolv.conf is a symlink to a file
    outside /etc and /run, as in WSL, because slirp4netns can see only those two directories.
    """
    try:
        file = (root / "etc/resolv.conf").resolve()
        is_seen = any(file.is_relative_to(root / top) for top in ("etc", "run"))
        return resolver_settings(file.read_text(encoding="utf-8", errors="replace"), forwarder if is_seen else "")
    except OSError:
        return resolver_settings("", forwarder)


def _reachable(servers: Iterable[IPv4Address]) -> list[str]:
    return [str(server) for server in servers if _is_reachable_from_container(server)]


def _is_reachable_from_container(server: IPv4Address) -> bool:
    return not (server.is_loopback or server.is_unspecified or server.is_link_local)

"""Names in a container: its /etc/hosts, which follows the members of its networks, and its /etc/resolv.conf."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

HOST_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}")
LOCAL_HOSTS: Final = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
#: A container may write to its own file. Beyond this size, names are not removed from it.
_HOSTS_BYTES_MAX: Final = 1024**2
_SERVERS_MAX: Final = 3  # resolvers read no more


def host_line(address: str, names: Iterable[str]) -> str:
    """The line of /etc/hosts for an address."""
    return f"{address}\t{' '.join(dict.fromkeys(names))}\n"


def add_host(hosts: Path, line: str) -> None:
    """Append to the file of a running container. One that has made its file unwritable goes without."""
    with contextlib.suppress(OSError), hosts.open("a", encoding="ascii") as file:
        file.write(line)


def remove_host(hosts: Path, address: str) -> None:
    """Make comments of the lines of an address. Nothing moves, so a reader never misses another name."""
    with contextlib.suppress(OSError), hosts.open("r+b", buffering=0) as file:
        for line in re.finditer(rb"(?m)^%b\t.*" % re.escape(address.encode()), file.read(_HOSTS_BYTES_MAX)):
            file.seek(line.start())
            file.write(b"#".ljust(len(line[0])))


def resolver_settings(of_machine: str, forwarder: str) -> str:
    """A container's resolv.conf from the machine's.

    The forwarder stands for the machine's first IPv4 server, which may be on loopback and may change. Of the others
    those remain that a container can reach. With "" for the forwarder that holds for the first one, too.
    """
    lines = [line.split() for line in of_machine.splitlines()]
    servers = []
    for words in lines:
        with contextlib.suppress(ValueError):
            if len(words) > 1 and words[0] == "nameserver":
                servers.append(IPv4Address(words[1]))
    servers = servers[1:] if forwarder else servers
    others = [str(one) for one in servers if not (one.is_loopback or one.is_unspecified or one.is_link_local)]
    kept = [" ".join(words) for words in lines if len(words) > 1 and words[0] in ("search", "domain", "options")]
    asked = [forwarder, *others] if forwarder else others
    return "\n".join([*(f"nameserver {server}" for server in asked[:_SERVERS_MAX]), *kept, ""])


def container_resolver_settings(forwarder: str, root: Path = Path("/")) -> str:
    """The same from the files of the machine, which are below `root`.

    slirp4netns sees only /etc and /run. So it cannot forward if resolv.conf is a link to elsewhere, as in WSL.
    """
    try:
        file = (root / "etc/resolv.conf").resolve()
        is_seen = any(file.is_relative_to(root / top) for top in ("etc", "run"))
        return resolver_settings(file.read_text(encoding="utf-8", errors="replace"), forwarder if is_seen else "")
    except (OSError, RuntimeError):  # the second for a loop of links, before Python 3.13
        return resolver_settings("", forwarder)

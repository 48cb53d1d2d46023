"""Parses listen addresses, recognizes loopback hosts, and defines the default port."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Final

from pistage.errors import Code, PistageError

DEFAULT_PORT: Final = 8470
DEFAULT_SERVER: Final = f"http://127.0.0.1:{DEFAULT_PORT}"


def split_address(listen: str, *, key: str = "listen") -> tuple[str, int]:
    """Split "host:port", "[v6]:port" or ":port" into host and port. Raise PistageError `usage` for anything else."""
    host, colon, port = listen.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > 65535:
        raise PistageError(Code.USAGE, f"{key}: expected HOST:PORT, got {listen!r}", hint="for example 127.0.0.1:8470")
    return host.strip("[]") or "0.0.0.0", int(port)


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address, reachable only from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"  # any other name could resolve to any address, even "127.example.com"

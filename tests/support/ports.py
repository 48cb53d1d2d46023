"""Reserves loopback ports for test servers, so that no other test takes a port before the server listens."""

import functools
import os
import random
import socket
from typing import Final

#: Below the ephemeral range, where an outgoing connection could take a reserved port.
_PORTS: Final = range(20_000, 32_000)


def free_port() -> int:
    """Return a free port, reserved against other tests on this machine until this process exits."""
    chance = random.Random(os.urandom(8))  # independent of any seed that a test has set
    for port in chance.sample(_PORTS, len(_PORTS)):
        if _is_free(port) and _claim(port):
            return port
    raise AssertionError("every port is taken")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def no_registry() -> dict[str, str]:
    """Return variables that point image pulls at a closed port, so that a run without an engine falls back to the
    sandbox.
    """
    return {"PISTAGE_REGISTRY_MIRRORS": f"docker.io=http://127.0.0.1:{_closed_port()}"}


@functools.cache
def _closed_port() -> int:
    return free_port()


def _is_free(port: int) -> bool:
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _claim(port: int) -> bool:
    """Reserve a port by binding an abstract socket name, which is exclusive and is released when the process exits."""
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0port {port} of the tests of Pistage")
    except OSError:
        claim.close()
        return False
    claim.detach()  # open for as long as the process lives
    return True

"""Ports on loopback for servers of tests, which nobody else takes before they listen."""

import functools
import os
import random
import socket
from typing import Final

#: Below those that the system gives to connections: one of these may be taken by then.
_PORTS: Final = range(20_000, 32_000)


def free_port() -> int:
    """A port for a server to be started later, given to no other test on this machine until this process ends."""
    chance = random.Random(os.urandom(8))  # whatever a test has seeded
    for port in chance.sample(_PORTS, len(_PORTS)):
        if _is_free(port) and _claim(port):
            return port
    raise AssertionError("every port is taken")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def no_registry() -> dict[str, str]:
    """Variables by which a run without an engine asks a closed port for its image, and so takes the sandbox."""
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
    """By a name that one process at a time can have, and loses with its end."""
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0port {port} of the tests of Pistage")
    except OSError:
        claim.close()
        return False
    claim.detach()  # open for as long as the process lives
    return True

"""Resolves the address of the container engine in the same way as Docker's own clients."""

from __future__ import annotations

import os

DEFAULT = "unix:///var/run/docker.sock"


def engine_address(given: str) -> str:
    """Return `given` if it is set, otherwise `DOCKER_HOST`, otherwise the default socket."""
    return given or os.environ.get("DOCKER_HOST") or DEFAULT


def socket_path(address: str) -> str | None:
    """Return the path of the engine's Unix socket, or None if the engine is reached over the network."""
    return address.removeprefix("unix://") if address.startswith("unix://") else None

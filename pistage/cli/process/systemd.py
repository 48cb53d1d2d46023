"""Reports a service's readiness to systemd (`Type=notify`), as sd_notify(3) specifies."""

from __future__ import annotations

import logging
import os
import socket
from typing import Final

log = logging.getLogger(__name__)

#: An agent that reaches no master still counts as started after this time, so that it does not hold up the boot.
AGENT_READY_S: Final = 10.0


class ReadinessNotifier:
    """Takes NOTIFY_SOCKET out of the environment, so that no child process inherits it."""

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")

    def report(self) -> None:
        """Tell systemd that the service has started. Only the first call has an effect."""
        address, self._address = self._address, ""
        if not address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
                # A leading "@" stands for the NUL byte that starts an address in Linux's abstract namespace.
                link.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)
        except OSError as error:
            log.warning("cannot report readiness to systemd at %s: %s", address, error)

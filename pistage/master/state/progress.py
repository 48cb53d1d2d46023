"""Progress messages for work whose duration grows with the size of the state."""

from __future__ import annotations

import logging
import time

from pistage.core import limits

log = logging.getLogger(__name__)

_EVERY_S = 5.0


class ProgressLog:
    """Logs the progress of one activity every few seconds. An activity that ends sooner logs nothing."""

    def __init__(self, activity: str) -> None:
        self.text = self._activity = activity
        self._due_s = time.monotonic() + _EVERY_S

    def report(self, done: int, total: int, unit: str = "") -> None:
        """Record that `done` of `total` are finished. Without a `unit`, both are bytes."""
        scale = 1 if unit else limits.MIB
        self.text = f"{self._activity}: {done // scale:,} of {total // scale:,} {unit or 'MiB'}"
        self.log_if_due()

    def log_if_due(self) -> None:
        """Log the latest progress, unless the previous message is recent."""
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + _EVERY_S
            log.info("%s", self.text)

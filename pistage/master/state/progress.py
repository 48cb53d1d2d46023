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

    def report(self, done_bytes: int, total_bytes: int, phase: str = "") -> None:
        """Record how many bytes are finished."""
        self.note(f"{phase} {done_bytes // limits.MIB:,} of {total_bytes // limits.MIB:,} MiB".lstrip())

    def note(self, detail: str) -> None:
        """Record the current progress, and log it unless the previous message is recent."""
        self.text = f"{self._activity}: {detail}"
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + _EVERY_S
            log.info("%s", self.text)

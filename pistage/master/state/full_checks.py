"""Schedules and paces full checks: the rare passes over everything that a master stores.

Routine background work covers only what has changed. A full check finds what that work cannot see, such as a file that
was damaged or deleted. The check advances in small steps and pauses after each. Its position is saved, so that it
continues after a restart or an election.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

#: The fraction of one core that a full check may use by default.
SHARE: Final = 0.01
_PAUSE_MAX_S: Final = 600.0  # a step that waited for a timeout must not suspend the check for hours
#: Checks a small batch of items after the given position, where "" is the start. Returns the position of the last item,
#: or "" if there are no more.
CheckStep = Callable[[str], Awaitable[str]]


class FullCheck:
    """The schedule and the position of one full check, saved in `file` under `MasterPath.CHECKS`.

    A pass is due `interval_s` after the previous one was completed, and at once if the file is missing or damaged.
    `share` is the fraction of the time that the check may spend working. It limits CPU time and disk time alike.
    """

    def __init__(self, file: Path, *, interval_s: float, share: float = SHARE) -> None:
        self._file = file
        self._interval_s = interval_s
        self._share = share
        self.position = ""  # the last item that was checked, or "" if no pass is under way
        self._completed_s = 0.0  # the Unix time at which the last pass ended; 0 makes the first pass due at once
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            saved = json.loads(file.read_bytes())
            self.position, self._completed_s = str(saved["position"]), float(saved["completed_s"])

    @property
    def due_in_s(self) -> float:
        """Return the seconds until the next pass is due, or 0 if one is due or under way."""
        age_s = time.time() - self._completed_s
        # A completion in the future was recorded by a wrong clock, and must not postpone the check.
        if self._is_under_way or age_s < 0:
            return 0.0
        return max(0.0, self._interval_s - age_s)

    @property
    def _is_under_way(self) -> bool:
        return bool(self.position)

    async def run(self, step: CheckStep) -> None:
        """Wait until a pass is due, then complete it at the configured pace.

        If `step` raises or the caller is cancelled, the next call repeats that step and continues from there.
        """
        await asyncio.sleep(self.due_in_s)
        while True:
            pause_s = await self.advance(step)
            await asyncio.sleep(pause_s)
            if not self._is_under_way:
                return

    async def advance(self, step: CheckStep) -> float:
        """Run one step and save the new position. Return the seconds for which the caller must then pause."""
        began_s = time.monotonic()
        self.position = await step(self.position)
        if not self._is_under_way:
            self._completed_s = time.time()
        await asyncio.to_thread(
            save_progress, self._file, {"position": self.position, "completed_s": self._completed_s}
        )
        worked_s = time.monotonic() - began_s
        pause_s = worked_s * (1 / self._share - 1)  # with a share of 0.01, 99 times as long as the work
        return min(_PAUSE_MAX_S, pause_s)


def save_progress(file: Path, progress: object) -> None:
    """Replace `file` with `progress` as JSON. Errors are ignored, because lost progress only causes repeated work."""
    with contextlib.suppress(OSError):
        file.parent.mkdir(exist_ok=True)
        fresh = file.with_name(f"{file.name}.new")
        fresh.write_text(json.dumps(progress))
        fresh.replace(file)

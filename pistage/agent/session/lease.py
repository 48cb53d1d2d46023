"""The lease: how long this agent may go on working without an answer from a master.

It runs from the moment the newest answered heartbeat was *sent*, on the clock that keeps running while the machine
sleeps (CLOCK_BOOTTIME). It is kept in a small file, so that a restarted agent knows when it expires. The leader waits
1.1 x 1.25 x lease + 1 s, by its own clock, after it last heard from an agent before it reassigns that agent's work: a
quarter of a lease for the agent to stop its work, and a tenth for clock drift.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Callable
from pathlib import Path

from pistage.value import Frozen
from pistage.wire.clock import boot_id

log = logging.getLogger(__name__)

#: Share of the lease between its expiry and the kill, left for stop signals. The kill itself has as much again.
_GRACE_SHARE = 1 / 8
_KEPT_EVERY_S = 1.0
#: The event loop's clock stands still while the machine sleeps, so no wait may be longer than this.
_LOOK_EVERY_S = 0.25


def boottime_s() -> float:
    """Seconds since boot, including time asleep."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Expiry(Frozen):
    """An expired lease: how long no master has answered, and how much grace running work has left."""

    unanswered_s: float
    grace_s: float


class Lease:
    """The agent's lease. There is none before the first answer of a master, unless `resume` finds an earlier one.

    `on_end` is called at every check for as long as the lease is expired.
    """

    def __init__(
        self,
        file: Path,
        on_end: Callable[[Expiry], None],
        *,
        now: Callable[[], float] = boottime_s,
        boot: Callable[[], str] = boot_id,
    ) -> None:
        self._file = file
        self._on_end = on_end
        self._now = now
        self._boot = boot()
        self._from_s: float | None = None
        self._length_s = 0.0
        self._kept_at = -_KEPT_EVERY_S
        self._is_unkept = False

    @property
    def is_known(self) -> bool:
        """Whether there has been a lease at all."""
        return self._from_s is not None

    def left_s(self) -> float:
        """How long it is until work is killed, unless a master answers."""
        if self._from_s is None:
            return 0.0
        return self._from_s + self._length_s * (1 + _GRACE_SHARE) - self._now()

    def resume(self) -> None:
        """Continue the lease of the previous agent process; after a reboot nothing of it runs, so it is ignored."""
        try:
            known = json.loads(self._file.read_text(encoding="utf-8"))
            is_of_this_boot = bool(self._boot) and known["boot_id"] == self._boot
            since, length = float(known["from_s"]), float(known["length_s"])
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError) as error:
            log.warning("%s holds no valid lease and is ignored: %s", self._file, error)
            return
        if is_of_this_boot:
            self._from_s, self._length_s = since, length

    def renew(self, sent_s: float, *, length_s: float | None = None) -> None:
        """Extend the lease: what was sent at `sent_s` was answered. If it has expired, `on_end` is called first."""
        self.check()
        if length_s is not None:
            self._length_s = length_s
        self._from_s = max(sent_s, self._from_s or sent_s)
        self._keep()

    def check(self) -> None:
        """Call `on_end` if the lease has expired."""
        if self._from_s is None or (late_s := self._now() - self._from_s - self._length_s) < 0:
            return
        self._on_end(Expiry(unanswered_s=late_s + self._length_s, grace_s=self._length_s * _GRACE_SHARE - late_s))

    async def watch(self) -> None:
        """Check the lease until cancelled."""
        while True:
            self.check()
            left_s = _LOOK_EVERY_S
            if self._from_s is not None:
                left_s = min(left_s, self._from_s + self._length_s - self._now())
            # Checked again even after expiry: work that arrives later must not run either.
            await asyncio.sleep(left_s if left_s > 0 else _LOOK_EVERY_S)
            if self._is_unkept:
                self._keep()

    def _keep(self) -> None:
        """Save it to the file, at most once a second. Not flushed: it need not survive a reboot."""
        self._is_unkept = self._now() - self._kept_at < _KEPT_EVERY_S
        if self._is_unkept:
            return
        self._kept_at = self._now()
        draft = self._file.with_suffix(".new")
        known = {"boot_id": self._boot, "from_s": self._from_s, "length_s": self._length_s}
        # If it cannot be saved, the next process fences too early, or not at all if there was no file: no reason to
        # stop.
        with contextlib.suppress(OSError):
            draft.write_text(json.dumps(known), encoding="utf-8")
            draft.replace(self._file)

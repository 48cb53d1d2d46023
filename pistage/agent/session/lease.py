"""The lease: how long this agent may continue running tasks without a response from a master.

The lease starts when the most recently acknowledged heartbeat was *sent*. It is measured with CLOCK_BOOTTIME, which
keeps running while the machine is suspended, and is saved in a small file so that a restarted agent knows when it
expires.

The leader waits longer than the lease before it reassigns a silent agent's tasks. It adds a quarter of the lease for
the agent to stop its tasks, then a tenth for clock drift, and then 1 s. With a lease of 40 s, the leader reassigns the
tasks 40 x 1.25 x 1.1 + 1 = 56 s after it last heard from the agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable
from pathlib import Path

from pistage import platforms
from pistage.value import Frozen
from pistage.wire.clock import boot_id

log = logging.getLogger(__name__)

#: The fraction of the lease duration that tasks get to react to stop signals after the lease expires, before they are
#: killed. The same time is then allowed for the kill.
_GRACE_SHARE = 1 / 8
_SAVE_INTERVAL_S = 1.0
#: The event loop's clock stops while the machine is suspended, so no sleep may be longer than this.
_POLL_INTERVAL_S = 0.25


def boottime_s() -> float:
    """Return the seconds since boot, including time spent suspended."""
    return platforms.boottime_ns() / 1e9


class Expiry(Frozen):
    """Describes an agent that has lost contact with the masters for too long to keep running tasks.

    `unanswered_s` is the time since a master last responded. `grace_s` is the time that running tasks have left to
    stop.
    """

    unanswered_s: float
    grace_s: float


class Lease:
    """Tracks how long the agent may keep running tasks without a response from a master.

    The countdown starts with a master's first response. After an agent restart, `resume` restores the saved countdown
    instead. Once the time is up, every call of `check` calls the callback `on_end`.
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
        self._from_s: float | None = None  # when the lease began, in seconds since boot; None before the first one
        self._length_s = 0.0
        self._saved_at = -_SAVE_INTERVAL_S  # long enough ago that the first renewal is saved at once
        self._is_save_pending = False  # a renewal came too soon after the last save, so `watch` saves it later

    @property
    def is_known(self) -> bool:
        """Return whether a master has ever granted this agent a lease (a time limit for running tasks without contact),
        including one restored after a restart.
        """
        return self._from_s is not None

    def left_s(self) -> float:
        """Return the seconds until running tasks are killed, unless a master responds first."""
        if self._from_s is None:
            return 0.0
        return self._from_s + self._length_s * (1 + _GRACE_SHARE) - self._now()

    def resume(self) -> None:
        """Load from disk how long tasks may keep running without contact with the masters, as saved by the previous
        agent process.

        The saved value is ignored after a reboot, because none of that process's tasks can still be running.
        """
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
            self._from_s = since
            self._length_s = length

    def renew(self, sent_s: float, *, length_s: float | None = None) -> None:
        """Extend the time for which tasks may keep running (the lease), because a master has responded.

        The lease restarts from `sent_s`, the time at which the agent sent the message that was answered. If the lease
        had already expired, the expiry callback `on_end` is called first.
        """
        self.check()
        if length_s is not None:
            self._length_s = length_s
        self._from_s = max(sent_s, self._from_s) if self._from_s else sent_s
        self._save()

    def check(self) -> None:
        """Call the `on_end` callback if the lease has expired, which means that no master has responded for too long
        and running tasks must stop.
        """
        if self._from_s is None:
            return
        late_s = self._now() - self._from_s - self._length_s
        if late_s < 0:
            return
        full_grace_s = self._length_s * _GRACE_SHARE
        self._on_end(Expiry(unanswered_s=late_s + self._length_s, grace_s=full_grace_s - late_s))

    async def watch(self) -> None:
        """Check periodically, until cancelled, whether the agent has been out of contact with the masters for too long
        to keep running tasks.
        """
        while True:
            self.check()
            await asyncio.sleep(self._until_next_check_s())
            if self._is_save_pending:
                self._save()

    def _until_next_check_s(self) -> float:
        """Return the poll interval, or the time until the lease expires if that is shorter."""
        if self._from_s is None:
            return _POLL_INTERVAL_S
        until_expiry_s = self._from_s + self._length_s - self._now()
        if until_expiry_s <= 0:  # continue checking after expiry, because work that arrives later must not run either
            return _POLL_INTERVAL_S
        return min(_POLL_INTERVAL_S, until_expiry_s)

    def _save(self) -> None:
        """Save when the agent's permission to run tasks (its lease) expires, so that a restarted agent knows it.

        The file is written at most once a second. There is no fsync, since it need not survive a reboot.
        """
        self._is_save_pending = self._now() - self._saved_at < _SAVE_INTERVAL_S
        if self._is_save_pending:
            return
        self._saved_at = self._now()
        draft = self._file.with_suffix(".new")
        known = {"boot_id": self._boot, "from_s": self._from_s, "length_s": self._length_s}
        # If saving fails, the next agent process stops its tasks too early, or not at all if there is no lease file.
        # Neither justifies stopping this agent.
        with contextlib.suppress(OSError):
            draft.write_text(json.dumps(known), encoding="utf-8")
            draft.replace(self._file)

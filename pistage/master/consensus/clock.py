"""Clock skew protection: the master uses the time that the masters' clocks agree on, not just its own machine's.

A leader whose clock is an hour off therefore keeps leading, using the others' time. An uncorrected clock, in a
single-master cluster or on masters of an older version, may have written future timestamps to the Raft log. The next
leader then turns the log's time back.

A clock is described by its *base*: the time that it showed when this machine booted. Its current time is the base plus
the time since boot. The base changes only when the clock is set, so clocks are compared by their bases.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from pistage.core import limits
from pistage.core.clocks import READING_MS, ClockAgreement, ClockReading, ConservativeBase
from pistage.core.commands import TurnBack, versions
from pistage.errors import PistageError
from pistage.master.consensus.replica import AHEAD_MAX_MS, Replica
from pistage.wire import clock

log = logging.getLogger(__name__)

_UPDATE_EVERY_S = 1.0


class Machine(Protocol):
    """The interface for reading the machine's clocks, and for overriding the time that this process uses.

    The `wire.clock` module implements it.
    """

    def own_base_ms(self) -> int:
        """Return when the machine booted, in UTC milliseconds, according to its uncorrected system clock."""

    def boottime_ms(self) -> int:
        """Return the milliseconds since the machine booted."""

    def boot_id(self) -> str:
        """Return an id that is unique to the machine's current boot."""

    def go_by(self, base_ms: int | None) -> None:
        """Make this process compute the current time as `base_ms` plus the time since the machine booted.

        If `base_ms` is None, use the machine's own wall clock instead.
        """


class MasterClock:
    """A clock that follows the time on which the masters agree, instead of trusting one machine's clock.

    Run `serve` on every master, and call `correct_log` only on the leader. `file` stores the agreed time across
    restarts of the master.
    """

    def __init__(
        self,
        replica: Replica,
        readings: Callable[[], Mapping[str, ClockReading]],
        file: Path,
        *,
        machine: Machine = clock,
    ) -> None:
        self._replica = replica
        self._readings = readings
        self._machine = machine
        self._file = file
        self._saved_base_ms = self._load()
        self._agreement = ClockAgreement(self._saved_base_ms)
        # The Raft log's newest timestamp serves as one more clock, the "witness", which breaks a tie between clocks
        # that disagree. This is the base of that clock, or None if the log has no timestamp yet.
        self._witness = replica.newest_ms - machine.boottime_ms() if replica.newest_ms else None
        # The base of `earliest_ms`, which lags behind forward jumps.
        self._conservative = ConservativeBase(machine.own_base_ms() if self._witness is None else self._witness)
        self._base_ms = 0
        self._is_warned = False
        self._log_is_wrong = asyncio.Event()
        self.update()

    async def serve(self) -> None:
        """Periodically resynchronize this process's time with the time that the masters agree on, until cancelled."""
        try:
            while True:
                await asyncio.sleep(_UPDATE_EVERY_S)
                self.update()
        finally:
            self._machine.go_by(None)

    def update(self) -> None:
        """Recompute the cluster's common time from this machine's clock and the latest clock readings of the other
        masters, and make this process use it.
        """
        now = self._machine.boottime_ms()
        others = [one.base_ms for one in self._others().values()]
        self._base_ms = self._agreement.look(self._machine.own_base_ms(), others, now, witness=self._witness)
        self._machine.go_by(self._base_ms)
        self._conservative.follow(self._base_ms, now)
        if self._saved_base_ms is None or abs(self._base_ms - self._saved_base_ms) > limits.CLOCK_OFF_MS:
            self._save()
        self._warn_if_clock_is_off(has_others=bool(others))
        if self._is_log_wrong():
            self._log_is_wrong.set()

    def _warn_if_clock_is_off(self, *, has_others: bool) -> None:
        """Log one warning each time that this machine's clock starts to differ from the agreed time."""
        is_off = abs(self.offset_ms) > limits.CLOCK_OFF_MS
        if is_off and not self._is_warned:
            why = (
                "the other masters agree on another time; correct it with NTP"
                if has_others
                else "the jump may be temporary"
            )
            log.warning("the clock of this machine is %.1f s off and ignored: %s", self.offset_ms / 1000, why)
        self._is_warned = is_off

    def _load(self) -> int | None:
        """Return the machine's boot time in agreed cluster time (ms UTC), as saved by the previous master process.

        Returns None if nothing was saved, or if the machine has rebooted since.
        """
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            known = json.loads(self._file.read_text(encoding="utf-8"))
            boot_id = self._machine.boot_id()
            if boot_id != "" and known["boot_id"] == boot_id:
                return int(known["base_ms"])
        return None

    def _save(self) -> None:
        """Save the time that the masters agree on, so that this master still knows it after a restart.

        The time is saved as the moment at which this machine booted. A restarted master then does not immediately trust
        a system clock that was changed while the master was down.
        """
        self._saved_base_ms = self._base_ms
        with contextlib.suppress(OSError):  # without the file, the next master trusts the machine's clock at once
            self._file.write_text(json.dumps({"boot_id": self._machine.boot_id(), "base_ms": self._saved_base_ms}))

    def _others(self) -> dict[str, ClockReading]:
        """Return the recent clock readings of the other members, by node id."""
        members = self._replica.membership.members
        since = self._machine.boottime_ms() - READING_MS
        return {node: one for node, one in self._readings().items() if node in members and one.at_ms > since}

    # --- readings --------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the current time that the masters have agreed on, in UTC milliseconds."""
        return self._base_ms + self._machine.boottime_ms()

    @property
    def offset_ms(self) -> int:
        """Return by how many milliseconds this machine's clock is ahead of the time that the masters agree on."""
        return self._machine.own_base_ms() - self._base_ms

    def offset_of(self, node_id: str) -> int | None:
        """Return by how many milliseconds a master's clock is ahead of the time that the masters agree on, or None if
        that is unknown.
        """
        if node_id == self._replica.node_id:
            return self.offset_ms
        reading = self._others().get(node_id)
        return None if reading is None else reading.base_ms - self._base_ms

    def earliest_ms(self) -> int:
        """Return a lower bound on the current time (ms UTC), for irreversible decisions such as deleting expired data.

        If the clock jumps forward, the result follows only after an hour, in case the jump was a mistake.
        """
        # The base is the difference of two clock readings that were each rounded down, so it may be one millisecond too
        # high.
        return self._conservative.base_ms + self._machine.boottime_ms() - 1

    # --- on the leader -------------------------------------------------------------------------------------------

    async def correct_log(self) -> None:
        """Reset the time recorded in the Raft log if a wrong clock has put its newest timestamp in the future.

        This proposes a `TurnBack` command.
        """
        self._log_is_wrong.clear()
        if self._is_log_wrong():
            now = self.now_ms()
            was = self._replica.newest_ms
            log.warning("a wrong clock put Raft log timestamps %.0f s ahead: correcting them", (was - now) / 1000)
            try:
                await self._replica.propose(TurnBack(at=now, was=was))
            except PistageError as refusal:  # this master has lost leadership
                log.info("could not correct the Raft log's timestamps: %s", refusal)

    async def until_log_is_wrong(self) -> None:
        """Wait until the Raft log is found to have timestamps in the future, written by a wrong clock.

        The caller should then call `correct_log`.
        """
        await self._log_is_wrong.wait()

    def _is_log_wrong(self) -> bool:
        return (
            self._replica.newest_ms > self.now_ms() + AHEAD_MAX_MS
            and self._agreement.is_sure(self._machine.boottime_ms())
            and self._replica.command_version > versions.FIRST  # the first version has no `TurnBack`
        )

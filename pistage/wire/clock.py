"""The current time for this process: the machine's clock, corrected by the time that the cluster agrees on.

Masters and agents compare their machines' clocks (`core.clocks`) and set the result here. Timestamps in the Raft log,
in step logs and in the API are therefore consistent, even if a machine's clock is wrong or is being set.

A correction is stored as a *base*: the time at which this machine booted. The base plus the time since boot gives the
corrected time, whatever happens to the machine's clock. As long as the machine's clock is within `CLOCK_OFF_MS` of the
corrected time, the machine's clock is used unchanged.
"""

from __future__ import annotations

import time
from functools import cache
from typing import Final

from pistage import platforms
from pistage.core import limits

_NS_PER_MS: Final = 1_000_000
_agreed_base_ms: int | None = None  # the machine's boot time, as agreed by the masters
_followed_ms: int | None = None  # the machine's boot time, as an agent derived it from a master


def now_ms() -> int:
    """Return the current time in UTC milliseconds. Use this for all timestamps."""
    uncorrected_ms = machine_ms()
    base_ms = _followed_ms if _agreed_base_ms is None else _agreed_base_ms
    if base_ms is None:
        return uncorrected_ms
    corrected_ms = base_ms + boottime_ms()
    return uncorrected_ms if abs(uncorrected_ms - corrected_ms) <= limits.CLOCK_OFF_MS else corrected_ms


def machine_ms() -> int:
    """Return this machine's uncorrected clock in UTC milliseconds."""
    return time.time_ns() // _NS_PER_MS


def boottime_ms() -> int:
    """Return the milliseconds since the machine booted, including time spent suspended."""
    return platforms.boottime_ns() // _NS_PER_MS


@cache
def boot_id() -> str:
    """Return the id of the machine's current boot, or "" if it is unknown."""
    return platforms.read_boot_id()


def own_base_ms() -> int:
    """Return the time at which this machine booted, in UTC milliseconds by the machine's uncorrected clock."""
    return machine_ms() - boottime_ms()


def go_by(base_ms: int | None) -> None:
    """Correct this process's clock to the time that the masters have agreed on.

    The machine's clock is not changed. `base_ms` is the time at which this machine booted, expressed in the agreed
    time. None removes the correction.
    """
    global _agreed_base_ms  # noqa: PLW0603 - all code in a process shares one time
    _agreed_base_ms = base_ms


def follow(base_ms: int | None) -> None:
    """Correct an agent process's clock to the time that the agent learned from a master.

    `base_ms` is the time at which this machine booted, expressed in the master's time. If a master runs in the same
    process, that master's own correction (`go_by`) takes precedence.
    """
    global _followed_ms  # noqa: PLW0603
    _followed_ms = base_ms

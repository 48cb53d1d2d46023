"""Timestamps of the state, which are milliseconds UTC, and their text for the API."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final, overload

from pistage.core.cron import CronError
from pistage.core.cron.days import local_time

FOREVER: Final = 1 << 63  # milliseconds UTC: later than anything


@overload
def rfc3339(ms: int) -> str: ...
@overload
def rfc3339(ms: int | None) -> str | None: ...
def rfc3339(ms: int | None) -> str | None:
    """Milliseconds UTC as RFC 3339."""
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def local_rfc3339(ms: int, timezone: str | None) -> str:
    """The same to the second, with the offset of a time zone; in UTC if this machine does not know the zone."""
    try:
        return local_time(ms, timezone or "UTC")
    except CronError:
        return local_time(ms, "UTC")

"""Formats the state's timestamps, which are milliseconds UTC, as RFC 3339 strings for the API."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final, overload

from pistage.core.cron import CronError
from pistage.core.cron.days import local_time

FOREVER: Final = 1 << 63  # later than any timestamp, in milliseconds UTC


@overload
def rfc3339(ms: int) -> str: ...
@overload
def rfc3339(ms: int | None) -> str | None: ...
def rfc3339(ms: int | None) -> str | None:
    """Format a time in milliseconds UTC as an RFC 3339 string. None is passed through."""
    if ms is None:
        return None
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def local_rfc3339(ms: int, timezone: str | None) -> str:
    """Format a time as RFC 3339 in a time zone, to the second.

    Falls back to UTC if this machine does not know the zone.
    """
    try:
        return local_time(ms, timezone or "UTC")
    except CronError:
        return local_time(ms, "UTC")

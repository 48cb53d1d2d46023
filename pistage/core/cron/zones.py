"""Converts between instants and the local times of an IANA time zone.

An instant is whole seconds UTC since 1970, a local time whole seconds since 1970-01-01 00:00:00 on the zone's clocks. A
clock change is any change of the offset. In the IANA database (2026) the changes of a zone since 1970 are at least six
days apart, and the largest is 24 hours, across the date line.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo

from pistage.core.cron.expressions import CronError

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_+-]*(?:/[A-Za-z0-9_+-]+){0,2}")
_NAME_CHARS_MAX = 60
#: Files in the zone database that are not usable zones: the machine's local zone and leap-second variants.
_NOT_ZONES = re.compile(r"localtime|posixrules|Factory|(?:posix|right)/.*")


@lru_cache(maxsize=1024)  # larger than the number of zones, so each is read from disk once
def zone_named(name: str) -> ZoneInfo:
    """Return the IANA time zone called `name`, or raise CronError."""
    try:
        if len(name) < _NAME_CHARS_MAX and _NAME.fullmatch(name) and not _NOT_ZONES.fullmatch(name):
            return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        pass
    raise CronError(
        f"there is no time zone '{name[:_NAME_CHARS_MAX]}'",
        "write it as in the IANA database: Europe/Berlin, Asia/Shanghai, UTC",
    )


def offset_at(zone: ZoneInfo, at_s: int) -> int:
    """Return the UTC offset (local time minus UTC) at an instant, in seconds."""
    return _utc_offset_s(datetime.fromtimestamp(at_s, zone))


def first_instant_at(zone: ZoneInfo, local_s: int) -> int:
    """Return the first instant at which the local clock shows `local_s` or later.

    For a repeated local time, this is its first occurrence. For a skipped one, it is the instant of the clock change. A
    later local time never gives an earlier instant.
    """
    shown = datetime(1970, 1, 1, tzinfo=zone) + timedelta(seconds=local_s)
    # Near a clock change, fold=0 gives the UTC offset before it and fold=1 the one after it. Elsewhere both are equal.
    before, after = _utc_offset_s(shown), _utc_offset_s(shown.replace(fold=1))
    is_skipped = before < after  # the clocks jumped forward over this local time
    if not is_skipped:
        return local_s - before
    change = change_between(zone, local_s - after, local_s - before)
    return local_s - before if change is None else change


def latest_local_time(zone: ZoneInfo, at_s: int) -> int:
    """Return the latest local time reached up to the instant `at_s`, even if the clock has since been set back."""
    now = datetime.fromtimestamp(at_s, zone)
    offset = _utc_offset_s(now)
    if not now.fold:
        return at_s + offset
    # The clock was set back and is repeating local times. It showed its latest time one second before that change.
    before = _utc_offset_s(now.replace(fold=0))
    set_back_s = before - offset
    change = change_between(zone, at_s - set_back_s, at_s)
    if change is None:
        return at_s + offset
    last_instant_before_change = change - 1
    return last_instant_before_change + before


def change_between(zone: ZoneInfo, from_s: int, until_s: int) -> int | None:
    """Return the instant of the clock change in (`from_s`, `until_s`], or None if both have the same offset.

    The two instants must be less than six days apart, so that there is at most one change between them.
    """
    offset = offset_at(zone, from_s)
    if offset_at(zone, until_s) == offset:
        return None
    while until_s - from_s > 1:
        middle = (from_s + until_s) // 2
        if offset_at(zone, middle) == offset:
            from_s = middle
        else:
            until_s = middle
    return until_s


def _utc_offset_s(shown: datetime) -> int:
    offset = shown.utcoffset()
    assert offset is not None
    return offset.days * 86_400 + offset.seconds

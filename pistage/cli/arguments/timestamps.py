"""Points in time on the command line: RFC 3339, a date, a Unix time, or how long ago."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from pistage.cli.arguments.parsed import Parsed

_EXPECTED = (
    "expected a time such as 2026-01-31T09:30:00Z, or how long ago: 90s, 10m, 2h, 1d, or a Unix time in seconds, "
    "or a date"
)
_UNIX_TIME_MIN = 1_000_000_000  # a time in 2001; nobody means 31 years ago by it


def moment_option(flag: str, name: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """An option for a point in time; it arrives as RFC 3339 in UTC with milliseconds."""

    def convert(text: str) -> str:
        try:
            return moment_of(text.strip(), now=datetime.now(UTC))
        except ValueError as error:
            raise ValueError(f"{error}, got {text[:50]!r}") from None

    return click.option(flag, name, metavar="TIME", type=Parsed(convert), help=text)


def moment_of(text: str, *, now: datetime) -> str:
    """Parse a point in time into RFC 3339 in UTC; ValueError says what was expected.

    A date stands for its start in the zone of this machine. Fractions of a millisecond are rounded up, because
    output is stamped in whole milliseconds.
    """
    from pistage.core.values.durations import seconds_of

    try:
        seconds = seconds_of(text)
        if seconds is None:
            moment = datetime.fromisoformat(text)
            moment = moment.astimezone() if len(text) == len("2026-01-31") else moment
        elif seconds >= _UNIX_TIME_MIN and text[-1].isdigit():
            moment = datetime.fromtimestamp(seconds, UTC)
        else:
            moment = now - timedelta(seconds=seconds)
    except (ValueError, OverflowError, OSError):
        raise ValueError(_EXPECTED) from None
    if moment.tzinfo is None:
        raise ValueError("a time needs a zone: Z at the end, or an offset such as +02:00")
    try:
        utc = moment.astimezone(UTC)
        utc += timedelta(microseconds=-utc.microsecond % 1000)
    except OverflowError:
        raise ValueError(_EXPECTED) from None
    return utc.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def second_of(text: str) -> str:
    """Format an RFC 3339 time for people: `2026-11-22 02:30:00Z`."""
    return datetime.fromisoformat(text).astimezone(UTC).strftime("%Y-%m-%d %H:%M:%SZ")

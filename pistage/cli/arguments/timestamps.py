"""Parses and formats timestamps on the command line: RFC 3339, a date, a Unix time, or an age such as `2h`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from pistage.cli.arguments.parsed import ParsedParamType
lazy from pistage.core.values.durations import seconds_of

_EXPECTED = (
    "expected a time such as 2026-01-31T09:30:00Z, or how long ago: 90s, 10m, 2h, 1d, or a Unix time in seconds, "
    "or a date"
)
# Numbers from this value up (the year 2001) are Unix times. As an age in seconds they would be over 31 years, which no
# user means.
_UNIX_TIME_MIN = 1_000_000_000


def timestamp_option(flag: str, name: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return an option for a timestamp. The command receives RFC 3339 in UTC, with milliseconds."""

    def convert(text: str) -> str:  # this `text` is what the user typed, not the option's help
        try:
            return parse_timestamp_argument(text.strip(), now=datetime.now(UTC))
        except ValueError as error:
            raise ValueError(f"{error}, got {text[:50]!r}") from None

    return click.option(flag, name, metavar="TIME", type=ParsedParamType(convert), help=text)


def parse_timestamp_argument(text: str, *, now: datetime) -> str:
    """Parse a timestamp or an age into RFC 3339 in UTC. Raise ValueError, naming the expected format, on bad input.

    A date means midnight in this machine's time zone. Fractions of a millisecond are rounded up, because log timestamps
    are whole milliseconds.
    """
    try:
        seconds = seconds_of(text)  # None unless the text is a number or a duration, such as `90` or `2h`
        if seconds is None:
            moment = datetime.fromisoformat(text)
            is_date_only = len(text) == len("2026-01-31")
            if is_date_only:
                moment = moment.astimezone()  # attaches this machine's time zone
        elif seconds >= _UNIX_TIME_MIN and text[-1].isdigit():  # a number with a unit is always an age
            moment = datetime.fromtimestamp(seconds, UTC)
        else:
            moment = now - timedelta(seconds=seconds)
    except ValueError, OverflowError, OSError:
        raise ValueError(_EXPECTED) from None
    if moment.tzinfo is None:
        raise ValueError("a time needs a zone: Z at the end, or an offset such as +02:00")
    try:
        utc = moment.astimezone(UTC)
        utc += timedelta(microseconds=-utc.microsecond % 1000)  # round up to a whole millisecond
    except OverflowError:
        raise ValueError(_EXPECTED) from None
    return utc.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_timestamp(text: str) -> str:
    """Format an RFC 3339 timestamp for display, in UTC and to the second: `2026-11-22 02:30:00Z`."""
    return datetime.fromisoformat(text).astimezone(UTC).strftime("%Y-%m-%d %H:%M:%SZ")

"""Date arithmetic in templates, such as `.schedule.date - 1`."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

from pistage.core.cron.days import parse_iso_date
from pistage.core.definition.templates.values import Number, TemplateError, Value

_DATE_CHARS: Final = len("2026-03-01")
#: What may follow a date: nothing, or a time such as `T08:00:00Z` or `T08:00:00+02:00`.
_CLOCK: Final = re.compile(r"(?:T[0-9]{2}:[0-9]{2}:[0-9]{2}(?:Z|[-+][0-9:]{5,8}))?")
_HINT: Final = "add or subtract a whole number of days, as in .schedule.date - 1; '~' joins strings"


def is_date(value: Value) -> bool:
    """Check whether a value is a calendar date, or a time in RFC 3339."""
    if not isinstance(value, str):
        return False
    return parse_iso_date(value[:_DATE_CHARS]) is not None and _CLOCK.fullmatch(value[_DATE_CHARS:]) is not None


def shifted(text: str, days: Value, sign: int = 1) -> str:
    """Move a date by a number of days, backwards if `sign` is -1. A time keeps its clock time and its offset."""
    count = days.value if isinstance(days, Number) else days
    day = parse_iso_date(text[:_DATE_CHARS])
    if day is None or isinstance(count, bool) or not isinstance(count, int):
        raise TemplateError("a date can be moved only by a whole number of days", _HINT)
    try:
        return (day + timedelta(days=sign * count)).isoformat() + text[_DATE_CHARS:]
    except OverflowError:
        raise TemplateError("the date would be outside of the years 1 to 9999", _HINT) from None

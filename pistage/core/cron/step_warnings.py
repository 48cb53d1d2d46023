"""Warnings about misleading cron steps: in the minute field, `*/90` fires every hour and `*/45` twice an hour."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.cron.expressions import Cron, Dialect
from pistage.value import Frozen

#: For each field, starting with seconds: its name, its number of values, and the unit at which a step restarts.
_FIELDS: Final = (
    ("second", 60, "minute"),
    ("minute", 60, "hour"),
    ("hour", 24, "day"),
    ("day of the month", 31, "month"),
    ("month", 12, "year"),
    ("day of the week", 7, "week"),
)
_UNITS: Final = ("seconds", "minutes", "hours", "days", "months", "days")  # of a step in each field
_MINUTE_PLACE: Final = 1
_WEEKDAY_PLACE: Final = 5
_DAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_INSTEAD_MAX: Final = 4  # maximum number of expressions suggested for one interval; more would be impractical


class CronStepWarning(Frozen, kw_only=False):
    """A warning about a cron field: what it actually does, and how to write what was probably intended."""

    message: str
    hint: str


def cron_step_warnings(cron: Cron) -> tuple[CronStepWarning, ...]:
    """Return a warning for each cron field whose step is misleading, such as `*/45` in the minute field.

    That field fires at minutes 0 and 45, not every 45 minutes. A step is reported if it exceeds half of the field's
    range, unless it equals the whole range.
    """
    parts = cron.text.upper().split()
    if len(parts) == 5:  # a classic expression has no field for seconds
        parts = ["0", *parts]
    if len(parts) < len(_FIELDS):  # a macro, such as @daily
        return ()
    fields = (cron.seconds, cron.minutes, cron.hours, cron.days, cron.months, cron.weekdays)
    warnings = []
    for place, field in enumerate(fields):
        part = parts[place]
        name, size, larger = _FIELDS[place]
        found = re.fullmatch(r"(\*|[0-9A-Z]*)/([0-9]+)", part)  # START/STEP, such as `*/45` or `MON/4`
        if found is None:
            continue
        step = int(found[2])
        is_misleading = 2 * step > size and step != size
        if not is_misleading:
            continue
        # Day names mean the same in every dialect, but day numbers do not.
        values = [_DAYS[value] if place == _WEEKDAY_PLACE else value for value in sorted(field.values)]
        fires = " and ".join(map(str, values)) + (" only" if len(values) == 1 else "")
        plain = [*parts[:place], ",".join(map(str, values)), *parts[place + 1 :]]
        shown = _expression_of(plain, cron.dialect)
        warnings.append(
            CronStepWarning(
                f"the {name} field '{part}' means {fires}, not every {step} {_UNITS[place]}:"
                f" a step restarts every {larger}",
                interval_hint(parts, place, step, cron.dialect) or f"if that is intended, write '{shown}'",
            )
        )
    return tuple(warnings)


def interval_hint(parts: Sequence[str], place: int, step: int, dialect: Dialect = Dialect.QUARTZ) -> str | None:
    """Return a hint with cron expressions that really fire every `step` seconds or minutes.

    For example, `*/90` in the minute field does not fire every 90 minutes, but two expressions together can. Return
    None if more than a few expressions would be needed. `parts` holds the fields of the original expression, starting
    with the seconds. `place` is the index of the field that has the step.
    """
    if place > _MINUTE_PLACE or parts[place + 1] != "*":
        return None
    _, size, _ = _FIELDS[place]
    _, larger_size, _ = _FIELDS[place + 1]
    cycle = size * larger_size  # the minutes of a day, or the seconds of an hour
    if cycle % step:
        return None
    # Each value of the field gets one expression. For 90 minutes, minute 0 has the hours 0, 3, 6 and so on, and
    # minute 30 has the hours 1, 4, 7 and so on.
    larger_by_value: dict[int, list[int]] = {}
    for time in range(0, cycle, step):
        larger_by_value.setdefault(time % size, []).append(time // size)
    if len(larger_by_value) > _INSTEAD_MAX:
        return None
    crontabs = []
    for value, larger_values in larger_by_value.items():
        fields = [*parts[:place], str(value), _spaced_field(larger_values, larger_size), *parts[place + 2 :]]
        crontabs.append(f"'{_expression_of(fields, dialect)}'")
    schedules = "" if len(crontabs) == 1 else f"{len(crontabs)} schedules, "
    return f"for every {step} {_UNITS[place]} write {schedules}{' and '.join(crontabs)}"


def _expression_of(fields: Sequence[str], dialect: Dialect) -> str:
    """Join fields that start with the seconds into an expression. Classic cron has no seconds, so it omits them."""
    return " ".join(fields[1:] if dialect is Dialect.CRON else fields)


def _spaced_field(values: Sequence[int], size: int) -> str:
    """Format equally spaced values as a cron field.

    For example, the minutes 0, 20 and 40 become `*/20`. `size` is the number of possible values, 60 for minutes.
    """
    if len(values) == 1:
        return str(values[0])
    gap = values[1] - values[0]
    if values[0] == 0:
        return "*" if gap == 1 else f"*/{gap}"
    return f"{values[0]}-{size - 1}/{gap}"

"""Warnings about misleading cron steps: in the minute field, `*/90` fires every hour and `*/45` twice an hour."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from pistage.core.cron.expressions import Cron, Dialect
from pistage.value import Frozen


class _CronField(NamedTuple):
    name: str
    size: int  # the number of its values
    step_unit: str
    restarts_every: str  # the next larger unit, at which a step starts over


#: A field's "place" is its index here. An expression's fields are in the same order.
_FIELDS: Final = (
    _CronField("second", 60, "seconds", "minute"),
    _CronField("minute", 60, "minutes", "hour"),
    _CronField("hour", 24, "hours", "day"),
    _CronField("day of the month", 31, "days", "month"),
    _CronField("month", 12, "months", "year"),
    _CronField("day of the week", 7, "days", "week"),
)
_MINUTE_PLACE: Final = 1
_WEEKDAY_PLACE: Final = 5
_DAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_SUGGESTIONS_MAX: Final = 4  # maximum number of expressions suggested for one interval; more would be impractical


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
        step = _misleading_step(parts[place], _FIELDS[place].size)
        if step is not None:
            warnings.append(_warning_for(parts, place, step, field.values, cron.dialect))
    return tuple(warnings)


def interval_hint(parts: Sequence[str], place: int, step: int, dialect: Dialect = Dialect.QUARTZ) -> str | None:
    """Return a hint with cron expressions that really fire every `step` seconds or minutes.

    For example, `*/90` in the minute field does not fire every 90 minutes, but two expressions together can. Return
    None if more than a few expressions would be needed. `parts` holds the fields of the original expression, starting
    with the seconds. `place` is the index of the field that has the step.
    """
    if place > _MINUTE_PLACE or parts[place + 1] != "*":
        return None
    size = _FIELDS[place].size
    larger_size = _FIELDS[place + 1].size
    cycle = size * larger_size  # the minutes of a day, or the seconds of an hour
    if cycle % step:
        return None
    # Each value of the field gets one expression. For 90 minutes, minute 0 has the hours 0, 3, 6 and so on, and
    # minute 30 has the hours 1, 4, 7 and so on.
    larger_by_value: dict[int, list[int]] = {}
    for time in range(0, cycle, step):
        larger_by_value.setdefault(time % size, []).append(time // size)
    if len(larger_by_value) > _SUGGESTIONS_MAX:
        return None
    crontabs = []
    for value, larger_values in larger_by_value.items():
        fields = [*parts[:place], str(value), _spaced_field(larger_values, larger_size), *parts[place + 2 :]]
        crontabs.append(f"'{_expression_of(fields, dialect)}'")
    schedules = "" if len(crontabs) == 1 else f"{len(crontabs)} schedules, "
    return f"for every {step} {_FIELDS[place].step_unit} write {schedules}{' and '.join(crontabs)}"


def _misleading_step(part: str, size: int) -> int | None:
    """Return the step of a field such as `*/45` or `MON/4` if it is misleading for a field with `size` values."""
    found = re.fullmatch(r"(\*|[0-9A-Z]*)/([0-9]+)", part)
    if found is None:
        return None
    step = int(found[2])
    return step if 2 * step > size and step != size else None


def _warning_for(
    parts: Sequence[str], place: int, step: int, values: Iterable[int], dialect: Dialect
) -> CronStepWarning:
    """Build the warning for the field at `place`, whose `step` makes it fire at `values`."""
    field = _FIELDS[place]
    # Day names mean the same in every dialect, but day numbers do not.
    names = [_DAYS[value] if place == _WEEKDAY_PLACE else str(value) for value in sorted(values)]
    fires = " and ".join(names) + (" only" if len(names) == 1 else "")
    message = (
        f"the {field.name} field '{parts[place]}' means {fires}, not every {step} {field.step_unit}:"
        f" a step restarts every {field.restarts_every}"
    )
    without_step = _expression_of([*parts[:place], ",".join(names), *parts[place + 1 :]], dialect)
    hint = interval_hint(parts, place, step, dialect) or f"if that is intended, write '{without_step}'"
    return CronStepWarning(message, hint)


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

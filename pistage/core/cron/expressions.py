"""The parsed form of a crontab expression: a set of values for each field, as bits."""

from __future__ import annotations

from enum import StrEnum

from pistage.value import Frozen

#: Expressions name no years outside of these, and nothing fires then. They are those of Quartz's CronExpression.
YEAR_FIRST, YEAR_LAST = 1970, 2199


class CronError(Exception):
    """The expression is wrong. The message names the field, what was expected and what was found."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class Dialect(StrEnum):
    """The dialect of an expression."""

    CRON = "cron"  # five fields
    SECONDS = "seconds"  # six: the same, seconds first
    QUARTZ = "quartz"  # six or seven; days of the week are counted from 1, Sunday


class Field(Frozen):
    """The values of one field: bit 5 is the value 5. `is_star`: the field begins with `*`, or is `?`.

    In Quartz `0/5` and `/5` also count as stars, since they mean `*/5` there.
    """

    bits: int
    is_star: bool = False

    @property
    def values(self) -> frozenset[int]:
        return frozenset(value for value in range(self.bits.bit_length()) if self.bits >> value & 1)


class DayRule(Frozen):
    """A day of the month that depends on the month: `L`, `L-3`, `LW`, `15W`.

    `day` counts from 1, or with `is_from_end` from the last day, which is 0. The nearest weekday stays within the
    month.
    """

    day: int
    is_from_end: bool = False
    is_nearest_weekday: bool = False


class WeekdayRule(Frozen):
    """One day of the week in a month, 0 being Sunday: the third (`6#3`), or without `nth` the last (`6L`)."""

    weekday: int
    nth: int | None = None


class Cron(Frozen):
    """A parsed expression, which fires at least once. For days of the week 0 is Sunday in every dialect.

    `years` without bits means every year. If neither day field is a star, a day must match one of them, else both.
    """

    text: str
    dialect: Dialect
    seconds: Field
    minutes: Field
    hours: Field
    days: Field
    months: Field
    weekdays: Field
    years: Field
    day_rules: tuple[DayRule, ...] = ()
    weekday_rules: tuple[WeekdayRule, ...] = ()

    @property
    def is_wildcard(self) -> bool:
        """Whether it follows the clock hour by hour, not at fixed times of the day; see `fire_times` for the effect."""
        return self.minutes.is_star or self.hours.is_star

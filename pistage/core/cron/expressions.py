"""The parsed form of a cron expression, with a bit set of values for each field."""

from __future__ import annotations

from enum import StrEnum

from pistage.value import Frozen

#: Expressions cannot name or fire in years outside this range, which is that of Quartz's CronExpression.
YEAR_FIRST = 1970
YEAR_LAST = 2199


class CronError(Exception):
    """An invalid cron expression. The message states the field, what was expected and what was found."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class Dialect(StrEnum):
    """The syntax variant of a cron expression."""

    CRON = "cron"  # five fields
    SECONDS = "seconds"  # six fields: seconds, then the classic five
    QUARTZ = "quartz"  # six or seven fields; Sunday is day 1 of the week


class Field(Frozen):
    """The values of one cron field as a bit set, in which bit 5 represents the value 5.

    `is_star` is true if the field starts with `*` or is `?`. In Quartz, `0/5` and `/5` also count, since they mean
    `*/5`.
    """

    bits: int
    is_star: bool = False

    @property
    def values(self) -> frozenset[int]:
        return frozenset(value for value in range(self.bits.bit_length()) if self.bits >> value & 1)


class DayRule(Frozen):
    """A Quartz rule for a day of the month that varies from month to month: `L`, `L-3`, `LW` or `15W`.

    `day` counts from 1. With `is_from_end`, it counts backward from the last day, which is 0. With `is_nearest_weekday`
    (`W`), the rule selects the closest Monday to Friday within the same month.
    """

    day: int
    is_from_end: bool = False
    is_nearest_weekday: bool = False


class WeekdayRule(Frozen):
    """A Quartz rule for the nth given weekday of a month, such as the third Friday (`6#3`).

    Without `nth`, it selects the last one (`6L`). `weekday` 0 is Sunday.
    """

    weekday: int
    nth: int | None = None


class Cron(Frozen):
    """A parsed cron expression that fires at least once.

    In `weekdays`, 0 is Sunday in every dialect. An empty `years` field means every year. If `days` or `weekdays` is a
    star, a date must match both of these fields. Otherwise it is enough to match one of them.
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
        """Return whether the minute or hour field is a star, rather than naming fixed times of day.

        Such expressions behave differently at daylight saving changes; see the module `fire_times`.
        """
        return self.minutes.is_star or self.hours.is_star

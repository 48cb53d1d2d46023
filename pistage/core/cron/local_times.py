"""Computation of the local times that match a cron expression, ignoring time zones and clock changes.

A local time is an integer: the seconds since 1970-01-01 00:00:00 on the same clock.

Sets of values are bit sets, in which bit N stands for the value N. Days of the month therefore start at bit 1, and
weekdays at bit 0, which is Sunday.
"""

from __future__ import annotations

from datetime import date

from pistage.core.cron.expressions import YEAR_LAST, Cron

_DAY_S = 86_400
_EPOCH_DAY = date(1970, 1, 1).toordinal()
_MONTH_DAYS = (0, 31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
_SEVEN_DAYS = 0b111_1111
_EVERY_WEEK = 1 | 1 << 7 | 1 << 14 | 1 << 21 | 1 << 28  # multiplying one week's bits by this repeats them five times


def at_or_after(cron: Cron, local_s: int) -> int | None:
    """Return the first local time at or after `local_s` that matches the cron expression, or None.

    Local times are in seconds since 1970-01-01 00:00:00 on the local clock. The search examines each month at most
    once.
    """
    day, second = divmod(local_s, _DAY_S)
    matching_day = _day_at_or_after(cron, day)
    if matching_day == day:
        time = _time_at_or_after(cron, second)
        if time is not None:
            return day * _DAY_S + time
        matching_day = _day_at_or_after(cron, day + 1)
    if matching_day is None:
        return None
    earliest_time = _lowest(cron.hours.bits) * 3600 + _lowest(cron.minutes.bits) * 60 + _lowest(cron.seconds.bits)
    return matching_day * _DAY_S + earliest_time


def days_in(cron: Cron, year: int, month: int) -> int:
    """Return the days of a month that match the day fields, as a bit set. The month and year fields are ignored."""
    first_weekday = date(year, month, 1).toordinal() % 7  # ordinal 1 is a Monday, so 0 is Sunday
    last_day = month_length(year, month)
    whole_month = (2 << last_day) - 2  # the bits from 1 to `last_day`
    days = _matching_day_field(cron, first_weekday, last_day) & whole_month
    weekdays = _matching_weekday_field(cron, first_weekday, last_day) & whole_month
    # Vixie cron's rule: if either field is a star, a day must match both fields. Otherwise one is enough.
    if cron.days.is_star or cron.weekdays.is_star:
        return days & weekdays
    return days | weekdays


def month_length(year: int, month: int) -> int:
    """Return the number of days in a month of the Gregorian calendar."""
    if month != 2:
        return _MONTH_DAYS[month]
    is_leap_year = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    return 29 if is_leap_year else 28


def _matching_day_field(cron: Cron, first_weekday: int, last_day: int) -> int:
    """Return the days that the day-of-the-month field names, as a bit set that may extend beyond the month."""
    days = cron.days.bits
    for rule in cron.day_rules:  # such as `L-3`, three days before the last, or `15W`, the weekday nearest the 15th
        day = last_day - rule.day if rule.is_from_end else rule.day
        if 1 <= day <= last_day:
            days |= 1 << (_nearest_weekday(day, first_weekday, last_day) if rule.is_nearest_weekday else day)
    return days


def _matching_weekday_field(cron: Cron, first_weekday: int, last_day: int) -> int:
    """Return the days that the day-of-the-week field names, as a bit set that may extend beyond the month."""
    days = _on_weekdays(cron.weekdays.bits, first_weekday)
    for rule in cron.weekday_rules:
        # `FRI#3` is the Friday among days 15 to 21. `FRIL`, which has no `nth`, is the Friday in the last seven days.
        week_end = last_day if rule.nth is None else rule.nth * 7
        week_start = week_end - 6
        week = _SEVEN_DAYS << week_start
        days |= _on_weekdays(1 << rule.weekday, first_weekday) & week
    return days


def _day_at_or_after(cron: Cron, day: int) -> int | None:
    """Return the first day at or after `day` that matches the cron expression's date fields, or None.

    Days are counted from 1970-01-01.
    """
    start = date.fromordinal(day + _EPOCH_DAY)
    # The earliest date that may still match. Each round finds a match, or moves it to a later month.
    year, month, day_of_month = start.year, start.month, start.day
    restricts_years = cron.years.bits != 0
    while year <= YEAR_LAST:
        if restricts_years and not _has_bit(cron.years.bits, year):
            matching_year = _next_bit(cron.years.bits, year)
            if matching_year is None:
                return None
            year, month, day_of_month = matching_year, 1, 1
        matching_month = _next_bit(cron.months.bits, month)
        if matching_month is None:
            year, month, day_of_month = year + 1, 1, 1
            continue
        if matching_month != month:
            month, day_of_month = matching_month, 1
        matching_day = _next_bit(days_in(cron, year, month), day_of_month)
        if matching_day is not None:
            return date(year, month, matching_day).toordinal() - _EPOCH_DAY
        year, month, day_of_month = (year, month + 1, 1) if month < 12 else (year + 1, 1, 1)
    return None


def _time_at_or_after(cron: Cron, time_of_day: int) -> int | None:
    """Return the first matching time at or after `time_of_day`, or None. Both are in seconds since midnight.

    Look in the same minute first, then in the rest of the hour, and then in the later hours.
    """
    hour = time_of_day // 3600
    minute = time_of_day // 60 % 60
    second = time_of_day % 60
    if _has_bit(cron.hours.bits, hour):
        if _has_bit(cron.minutes.bits, minute):
            found = _next_bit(cron.seconds.bits, second)
            if found is not None:
                return hour * 3600 + minute * 60 + found
        found = _next_bit(cron.minutes.bits, minute + 1)
        if found is not None:
            return hour * 3600 + found * 60 + _lowest(cron.seconds.bits)
    found = _next_bit(cron.hours.bits, hour + 1)
    if found is None:
        return None
    return found * 3600 + _lowest(cron.minutes.bits) * 60 + _lowest(cron.seconds.bits)


def _nearest_weekday(day: int, first_weekday: int, last_day: int) -> int:
    """Return the day from Monday to Friday that is nearest to `day` within the same month.

    The month starts on the weekday `first_weekday` and has `last_day` days.
    """
    match (first_weekday + day - 1) % 7:
        case 6:  # Saturday: the Friday before, or Monday the 3rd if that Friday is in another month
            return day - 1 if day > 1 else 3
        case 0:  # Sunday: the Monday after, or the Friday before if that Monday is in another month
            return day + 1 if day < last_day else day - 2
        case _:
            return day


def _on_weekdays(bits: int, first_weekday: int) -> int:
    """Return the days of a month that fall on given weekdays, as a bit set in which bit 1 is day 1.

    `bits` is the bit set of the wanted weekdays. For example, Fridays in a month that starts on a Wednesday give the
    days 3, 10, 17, 24 and 31. The result covers five full weeks, so it can include days up to 35.
    """
    # Rotate the seven bits, so that bit 0 stands for the weekday of day 1.
    first_week = (bits >> first_weekday | bits << (7 - first_weekday)) & _SEVEN_DAYS
    return (first_week * _EVERY_WEEK) << 1


def _has_bit(bits: int, value: int) -> bool:
    return (bits >> value) & 1 == 1


def _next_bit(bits: int, least: int) -> int | None:
    """Return the lowest value in a bit set that is at least `least`, or None."""
    rest = bits >> least
    return least + _lowest(rest) if rest else None


def _lowest(bits: int) -> int:
    """Return the lowest value in a non-empty bit set. `bits & -bits` keeps only the lowest set bit."""
    return (bits & -bits).bit_length() - 1

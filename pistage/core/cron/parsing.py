"""Parser for cron expressions (classic, with seconds, and Quartz), with errors that name the invalid field."""

from __future__ import annotations

import re
from datetime import date

from pistage.core.cron.expressions import YEAR_FIRST, YEAR_LAST, Cron, CronError, DayRule, Dialect, Field, WeekdayRule
from pistage.core.cron.local_times import days_in, month_length
from pistage.core.cron.step_warnings import interval_hint
from pistage.value import Frozen

_MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_DAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_CHARS_MAX = 200
_BLANK = " \t\r\n"
_SHOWN_CHARS_MAX = 40


class _LongStepError(CronError):
    """Raised when a cron step, such as the 90 in `0/90`, is larger than the Quartz dialect allows.

    `place` is the index of the field, counting the seconds as 0.
    """

    def __init__(self, message: str, place: int, step: int) -> None:
        super().__init__(message, "a step restarts with each value of the next larger field")
        self.place = place
        self.step = step


class _Shape(Frozen, kw_only=False):
    """The rules for one field of a cron expression, such as the minutes: its name, its valid values and its allowed
    syntax.

    Only fields in the Quartz dialect allow ranges that wrap around, accept `/5` for `*/5`, and limit the size of a
    step. `names` are words such as JAN that stand for consecutive values, starting with the value `first_name`.
    """

    name: str
    least: int
    most: int
    names: tuple[str, ...] = ()
    first_name: int = 0
    step_max: int = 9999
    wraps: bool = False
    is_quartz: bool = False

    @property
    def expected(self) -> str:
        names = f" or {self.names[0]} to {self.names[-1]}" if self.names else ""
        return f"{self.least} to {self.most}{names}"


# The fields of each dialect, in the order in which they are written. An expression with five fields has no second.
_CRON = (
    _Shape("second", 0, 59),
    _Shape("minute", 0, 59),
    _Shape("hour", 0, 23),
    _Shape("day of the month", 1, 31),
    _Shape("month", 1, 12, _MONTHS, first_name=1),
    _Shape("day of the week", 0, 7, _DAYS),
)
_QUARTZ = (
    _Shape("second", 0, 59, step_max=59, wraps=True, is_quartz=True),
    _Shape("minute", 0, 59, step_max=59, wraps=True, is_quartz=True),
    _Shape("hour", 0, 23, step_max=23, wraps=True, is_quartz=True),
    _Shape("day of the month", 1, 31, step_max=31, wraps=True, is_quartz=True),
    _Shape("month", 1, 12, _MONTHS, first_name=1, step_max=12, wraps=True, is_quartz=True),
    _Shape("day of the week", 1, 7, _DAYS, first_name=1, step_max=7, wraps=True, is_quartz=True),
    _Shape("year", YEAR_FIRST, YEAR_LAST, is_quartz=True),
)
_SECOND, _MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY, _YEAR = range(7)  # indexes into fields that start with the second
_EVERY_YEAR = Field(bits=0, is_star=True)  # lists no values: for years, that means no restriction
_EVERY_DAY = Field(bits=(1 << 32) - 2, is_star=True)  # bits 1 to 31
_EVERY_WEEKDAY = Field(bits=127, is_star=True)  # bits 0 to 6


def parse_cron(text: str) -> Cron:
    """Parse a cron expression. Raise CronError if a field is invalid or the expression would never fire.

    Five fields and macros are classic cron, where `?` in a day field means `*`, as in Kubernetes. Six fields start with
    seconds. Seven fields, or any `?`, `L`, `W` or `#`, mean Quartz. Quartz's own parser rejects lists with `L` or `#`
    and requires `?` in the other day field. This parser is less strict, since the meaning is clear.
    """
    if len(text) > _CHARS_MAX:
        raise CronError(f"the crontab has {len(text)} characters; the limit is {_CHARS_MAX}")
    written = text.strip(_BLANK)
    # Convert only ASCII: some other letters become S or K in upper case and could then spell a day.
    expression = written.upper() if written.isascii() else written
    if expression.startswith("@"):
        macro = _MACROS.get(expression.lower())
        if macro is None:
            raise CronError(f"unknown crontab macro '{_shown(written)}'", f"use one of {', '.join(_MACROS)}")
        expression = macro
    parts = [part for part in re.split(f"[{_BLANK}]+", expression) if part]
    _check_that_it_is_only_a_time(written, parts)
    if len(parts) not in (5, 6, 7):
        macro = f"@{expression.lower()}"
        raise CronError(
            "a cron expression has 5 fields, 6 with seconds first, or 7 in Quartz; "
            f"'{_shown(written)}' has {len(parts)}",
            f"write '{macro}'" if macro in _MACROS else "for example, write 30 2 * * *",
        )
    if len(parts) == 5:
        for day_field in (2, 4):  # the day of the month, and of the week
            if parts[day_field] == "?":
                parts[day_field] = "*"
    is_quartz = len(parts) == 7 or _is_quartz(parts)
    if is_quartz and len(parts) == 5:
        raise CronError(
            f"'{_shown(written)}' uses Quartz characters (L W #), and Quartz needs 6 or 7 fields, seconds first",
            _hint_to_write(_with_seconds(parts)),
        )
    _check_that_it_is_not_aws(written, parts)
    try:
        cron = _quartz(text, parts) if is_quartz else _classic(text, parts)
    except _LongStepError as error:
        raise CronError(error.message, interval_hint(parts, error.place, error.step) or error.hint) from None
    _check_that_it_fires(cron, parts)
    return cron


def _check_that_it_is_only_a_time(written: str, parts: list[str]) -> None:
    """Raise CronError if the expression has other parts of a crontab line: a leading time zone or a command."""
    if parts and parts[0].startswith(("TZ=", "CRON_TZ=")):
        raise CronError(f"'{_shown(written)}' starts with a time zone", "set the zone with 'timezone' or --timezone")
    # A command starts like a path: `/bin/backup`, `./backup` or `~/backup`. `/2` is a Quartz step, not a path.
    if any(re.match(r"/[^\d,]|\./|~", part) for part in parts[5:]):
        raise CronError(f"'{_shown(written)}' has a command after its five fields", "remove the command")


def _check_that_it_is_not_aws(written: str, parts: list[str]) -> None:
    """Raise CronError for the six fields of AWS, such as `0 12 * * ? *`, which have no second and end with the year."""
    if len(parts) != 6:
        return
    _minute, _hour, day, _month, weekday, year = parts  # as AWS would read them
    if "?" in (day, weekday) and year != "?":
        fields = parts[:-1] if year == "*" else parts  # the hint omits a year that restricts nothing
        raise CronError(
            f"'{_shown(written)}' has minutes first and years last, as in AWS; in Pistage, 6 fields start with seconds",
            _hint_to_write(["0", *fields]),
        )


def _shown(text: str) -> str:
    return text if len(text) <= _SHOWN_CHARS_MAX else f"{text[:_SHOWN_CHARS_MAX]}…"


def _starting_with_second(parts: list[str]) -> list[str]:
    """Put the second 0 before the five fields of classic cron, so that `_DAY` and the other indexes apply."""
    return ["0", *parts] if len(parts) == 5 else parts


def _is_quartz(parts: list[str]) -> bool:
    """Return whether a day field has a Quartz-only character, ignoring names such as WED and JUL."""
    fields = _starting_with_second(parts)
    day_fields = (fields[_DAY], fields[_WEEKDAY])
    bare = re.sub(r"[A-Z]{3}", "", " ".join(day_fields))
    return any(char in bare for char in "?LW#")


def _with_seconds(parts: list[str]) -> list[str]:
    """Convert the five fields of a classic cron expression to the six of the Quartz dialect, which starts with seconds.

    Weekday numbers become names, because Quartz counts from 1 where classic cron counts from 0.
    """
    *other_fields, weekdays = parts
    # Replace each single digit, unless it follows `#` or `/` and so is a count: `5#3` becomes `FRI#3`.
    named = re.sub(r"(?<![#/0-9])[0-7](?![0-9])", lambda digit: _DAYS[int(digit[0]) % 7], weekdays)
    return ["0", *other_fields, "?" if named == "*" else named]


def _hint_to_write(parts: list[str]) -> str | None:
    """Return a hint that suggests the corrected cron expression made of the fields in `parts`, or None if that
    expression is invalid too.
    """
    expression = " ".join(parts)
    try:
        parse_cron(expression)
    except CronError:
        return None
    return f"write {expression}"


def _classic(text: str, parts: list[str]) -> Cron:
    dialect = Dialect.CRON if len(parts) == 5 else Dialect.SECONDS
    seconds, minutes, hours, days, months, weekdays = (
        _field(part, shape) for part, shape in zip(_starting_with_second(parts), _CRON, strict=True)
    )
    return Cron(
        text=text,
        dialect=dialect,
        seconds=seconds,
        minutes=minutes,
        hours=hours,
        days=days,
        months=months,
        # Both 0 and 7 mean Sunday, so move bit 7 to bit 0.
        weekdays=Field(bits=(weekdays.bits | weekdays.bits >> 7) & 127, is_star=weekdays.is_star),
        years=_EVERY_YEAR,
    )


def _quartz(text: str, parts: list[str]) -> Cron:
    days = parts[_DAY]
    weekdays = parts[_WEEKDAY]
    if days == weekdays == "?":
        raise CronError(
            "only one of day of the month and day of the week can be '?'", "put a value or '*' in one of them"
        )
    if days not in ("*", "?") and weekdays not in ("*", "?"):
        raise CronError("Quartz takes either a day of the month or a day of the week, not both", "make one of them '?'")
    plain_days, day_rules = _days(days)
    plain_weekdays, weekday_rules = _weekdays(weekdays)
    years = parts[_YEAR] if len(parts) == 7 else "*"
    return Cron(
        text=text,
        dialect=Dialect.QUARTZ,
        seconds=_field(parts[_SECOND], _QUARTZ[_SECOND]),
        minutes=_field(parts[_MINUTE], _QUARTZ[_MINUTE]),
        hours=_field(parts[_HOUR], _QUARTZ[_HOUR]),
        days=plain_days,
        months=_field(parts[_MONTH], _QUARTZ[_MONTH]),
        weekdays=plain_weekdays,
        years=_EVERY_YEAR if years == "*" else _field(years, _QUARTZ[_YEAR]),
        day_rules=day_rules,
        weekday_rules=weekday_rules,
    )


def _field(part: str, shape: _Shape) -> Field:
    """Parse one field of a cron expression that uses only standard syntax: `*`, numbers, names, ranges, steps and
    lists.
    """
    bits = 0
    for term in part.split(","):
        for number in _term(term, part, shape):
            bits |= 1 << number
    star_prefixes = ("*", "/", "0/") if shape.is_quartz else ("*",)  # in Quartz, `/5` and `0/5` mean `*/5`
    return Field(bits=bits, is_star=part.startswith(star_prefixes))


def _term(term: str, part: str, shape: _Shape) -> list[int]:
    """Return the values of one item of a list, such as `5`, `1-5` or `*/10`. `part` is the whole field, for errors."""
    base, slash, step_text = term.partition("/")
    step = _step(step_text, part, shape) if slash else 1
    first, dash, last = base.partition("-")
    size = shape.most - shape.least + 1
    is_bare_step = shape.is_quartz and slash and not base  # Quartz reads /5 as */5
    if base == "*" or is_bare_step:
        low, high = shape.least, shape.most
    elif dash:
        low, high = _number(first, part, shape), _number(last, part, shape)
        if high < low and not shape.wraps:
            raise CronError(
                f"the {shape.name} field '{_shown(part)}': the range {base} runs backwards",
                "write it as two ranges, joined by ','",
            )
        if high < low:  # the range wraps around
            high += size
    else:
        low = _number(base, part, shape)
        high = shape.most if slash else low  # `5/10` counts from 5 to the field's last value
    # Fold the values of a wrapped range back into the field: the hours `22-1` count 22, 23, 24, 25, and 24 becomes 0.
    return [(number - shape.least) % size + shape.least for number in range(low, high + 1, step)]


def _step(text: str, part: str, shape: _Shape) -> int:
    if not re.fullmatch(r"[0-9]{1,4}", text) or int(text) == 0:
        raise CronError(
            f"the {shape.name} field '{_shown(part)}': a step must be a number from 1, not '{_shown(text)}'"
        )
    if int(text) > shape.step_max:
        raise _LongStepError(
            f"the {shape.name} field '{_shown(part)}': in Quartz a step must be 1 to {shape.step_max}, not '{text}'",
            _QUARTZ.index(shape),
            int(text),
        )
    return int(text)


def _number(text: str, part: str, shape: _Shape) -> int:
    if text in shape.names:
        return shape.names.index(text) + shape.first_name
    if re.fullmatch(r"[0-9]{1,4}", text) and shape.least <= int(text) <= shape.most:
        return int(text)
    problem = f"not '{_shown(text)}'" if text else "but a value is missing"
    raise CronError(
        f"the {shape.name} field '{_shown(part)}' takes {shape.expected}, {problem}", "use '*' to match every value"
    )


def _days(part: str) -> tuple[Field, tuple[DayRule, ...]]:
    """Parse Quartz's days of the month, with `?`, `L`, `L-3`, `LW` and `15W`."""
    if part == "?":
        return _EVERY_DAY, ()
    plain = []
    rules = []
    for term in part.split(","):
        # `L` is the month's last day, and `L-3` is three days before it. `W` selects the nearest day from Monday to
        # Friday. The term is either L with an optional offset and an optional W, or a day with W.
        found = re.fullmatch(r"(L)(?:-([0-9]{1,2}))?(W)?|([0-9]{1,2})(W)", term)
        if found is None:
            plain.append(term)
            continue
        from_end, offset, w_after_l, day, w_after_day = found.groups()
        number = int(offset or day or 0)
        is_last_day = from_end and offset is None
        number_max = 30 if from_end else 31
        if not is_last_day and not 1 <= number <= number_max:
            raise CronError(
                f"the day of the month field '{_shown(part)}': there is no day '{term}'", "write L, L-3, LW or 15W"
            )
        is_nearest = bool(w_after_l or w_after_day)
        rules.append(DayRule(day=number, is_from_end=bool(from_end), is_nearest_weekday=is_nearest))
    field = _field(",".join(plain), _QUARTZ[_DAY]) if plain else Field(bits=0)
    return field, tuple(rules)


def _weekdays(part: str) -> tuple[Field, tuple[WeekdayRule, ...]]:
    """Parse Quartz's days of the week, 1 being Sunday, with `?`, `L`, `6L`, `FRIL` and `6#3`."""
    if part == "?":
        return _EVERY_WEEKDAY, ()
    shape = _QUARTZ[_WEEKDAY]
    plain = []
    rules = []
    for term in part.split(","):
        # A weekday followed by L for its last occurrence in the month, or by #N for its Nth.
        found = re.fullmatch(r"([0-9]|[A-Z]{3})(?:(L)|#([0-9]+))", term)
        if found is None:
            plain.append("SAT" if term == "L" else term)  # a bare L is the last day of the week
            continue
        day, _, nth = found.groups()
        if nth is not None and not re.fullmatch("[1-5]", nth):
            raise CronError(
                f"the day of the week field '{_shown(part)}': a month has no {_shown(term)}",
                "use a number from 1 to 5 after '#'",
            )
        weekday = _number(day, part, shape) - 1  # Sunday is 1 in Quartz, but 0 in a `Cron`
        rules.append(WeekdayRule(weekday=weekday, nth=None if nth is None else int(nth)))
    field = _field(",".join(plain), shape) if plain else Field(bits=0)
    bits_from_zero = field.bits >> 1  # likewise moves Sunday from bit 1 to bit 0
    return Field(bits=bits_from_zero, is_star=field.is_star), tuple(rules)


def _check_that_it_fires(cron: Cron, parts: list[str]) -> None:
    """Reject an expression that matches no date, such as 30 February, or 29 February in non-leap years.

    A year's calendar depends only on its length and its first weekday, so there are only fourteen calendars to check.
    The years 2000 to 2027 include all of them.
    """
    checked_calendars: set[tuple[int, int]] = set()
    for year in cron.years.values or range(2000, 2028):
        calendar = (month_length(year, 2), date(year, 1, 1).weekday())
        if calendar in checked_calendars:
            continue
        checked_calendars.add(calendar)
        if any(days_in(cron, year, month) for month in cron.months.values):
            return
    fields = _starting_with_second(parts)
    days, month, weekdays, *year_part = fields[_DAY:]
    if cron.weekdays.is_star and not cron.day_rules and cron.years is _EVERY_YEAR:
        raise CronError(
            f"day {min(cron.days.values)} does not occur in the selected months, so the schedule would never fire",
            "choose another day",
        )
    years = f", year '{_shown(year_part[0])}'" if year_part else ""
    raise CronError(
        f"no date matches day of the month '{_shown(days)}', month '{_shown(month)}',"
        f" day of the week '{_shown(weekdays)}'"
        f"{years}, so the schedule would never fire",
        "choose another day",
    )

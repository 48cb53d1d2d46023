"""Parsers for memory sizes, CPU amounts, command lines and agent label constraints."""

from __future__ import annotations

import re
import shlex
from typing import Final

from pistage.core import limits
from pistage.core.plans.plan import Constraint

_NUMBER = re.compile(r"\d{1,15}(?:\.\d{1,9})?")
_MILLI = re.compile(r"\d{1,7}m")
#: The groups are the amount, the unit's letter and its suffix: `1.5`, `G` and `iB` in `1.5GiB`.
_MEMORY = re.compile(r"(\d{1,15}(?:\.\d{1,9})?)\s*([kKmMgGtT]?)([iI]?[bB]?)")
_MEMORY_UNITS = {"": 1, "k": limits.KIB, "m": limits.MIB, "g": limits.GIB, "t": 1024 * limits.GIB}
MEMORY_BYTES_MIN: Final = 6 * limits.MIB  # Docker's minimum
_CPUS_MAX = 1024
_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9_./-]{0,98}[A-Za-z0-9])?"
_LABEL_VALUE = r"[A-Za-z0-9_.:/+-]{1,100}"
#: `zone in [a, b]` or `zone not in (a)`. The groups are the label, the `not` and the values.
_SET = re.compile(rf"({_LABEL})\s+(not\s+)?in\s*[\[(]([^\[\]()]*)[\])]")
#: `gpu=true`, `gpu==true` or `disk!=hdd`. The groups are the label, the operator and the value.
_EQUAL = re.compile(rf"({_LABEL})\s*(==?|!=)\s*({_LABEL_VALUE})")
_ABSENT = re.compile(rf"!\s*({_LABEL})")
_ENVIRONMENT_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,199}")

#: The same syntax as regular expressions, for the JSON Schema of pipeline files.
SIZE: Final = _MEMORY.pattern
CORES: Final = rf"{_MILLI.pattern}|{_NUMBER.pattern}"
LABEL: Final = _LABEL
VARIABLE: Final = _ENVIRONMENT_NAME.pattern


def bytes_of(text: str) -> int | None:
    """Parse a size such as `512Mi`, `2g`, `1.5GB` or a number of bytes. Return None if it is invalid.

    As in Docker, every unit is a power of 1024.
    """
    found = _MEMORY.fullmatch(text)
    if found is None:
        return None
    number, unit, suffix = found.groups()
    if not unit and suffix.lower() not in ("", "b"):  # an `i` needs a unit before it
        return None
    amount = round(float(number) * _MEMORY_UNITS[unit.lower()])
    return amount if MEMORY_BYTES_MIN <= amount < 2**53 else None  # larger integers are not exact as floats


def parse_millicores(text: str) -> int | None:
    """Parse a CPU amount such as `0.5`, `2` or `500m` into thousandths of a core. Return None if it is invalid."""
    if _MILLI.fullmatch(text):
        milli = int(text[:-1])
    elif _NUMBER.fullmatch(text):
        milli = round(float(text) * 1000)
    else:
        return None
    return milli if 1 <= milli <= _CPUS_MAX * 1000 else None


def split_command_line(text: str) -> tuple[str, ...] | None:
    """Split a command line into arguments as a shell would. Return None if a quote is not closed."""
    try:
        return tuple(shlex.split(text))
    except ValueError:
        return None


def constraint_of(text: str) -> Constraint | None:
    """Parse an agent label constraint, or return None if it is invalid.

    The forms are `gpu=true`, `zone in [a, b]`, `zone not in [a]`, `disk!=hdd`, `!spot` and `ssd`.
    """
    text = text.strip()
    if found := _SET.fullmatch(text):
        label, negation, listed = found.groups()
        values = tuple(part.strip() for part in listed.split(","))
        if not all(re.fullmatch(_LABEL_VALUE, value) for value in values):
            return None
        return Constraint(key=label, operator="not_in" if negation else "in", values=values)
    if found := _EQUAL.fullmatch(text):
        label, comparison, value = found.groups()
        return Constraint(key=label, operator="not_in" if comparison == "!=" else "in", values=(value,))
    if found := _ABSENT.fullmatch(text):
        return Constraint(key=found[1], operator="absent")
    return Constraint(key=text, operator="present") if re.fullmatch(_LABEL, text) else None


def is_label(text: str) -> bool:
    """Return whether `text` is a valid label key."""
    return re.fullmatch(_LABEL, text) is not None


def is_label_value(text: str) -> bool:
    """Return whether `text` is a valid label value."""
    return re.fullmatch(_LABEL_VALUE, text) is not None


def constraints_in(text: str) -> list[str]:
    """Split `gpu=true, zone in [a, b]` at commas outside brackets."""
    # A comma is inside brackets if a closing bracket follows it before any opening one.
    return [part for part in re.split(r",(?![^\[(]*[\])])", text) if part.strip()]


def is_environment_name(text: str) -> bool:
    """Return whether `text` is a valid environment variable name."""
    return _ENVIRONMENT_NAME.fullmatch(text) is not None

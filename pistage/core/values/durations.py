"""Parsing of durations such as `1h30m`, for pipeline files, the configuration and the command line."""

from __future__ import annotations

import re
from typing import Final

_NUMBER: Final = re.compile(r"\d{1,15}(?:\.\d{1,9})?")
_PART: Final = re.compile(r"(\d{1,9}(?:\.\d{1,6})?)(ms|s|m|h|d)")
_CHARS_MAX: Final = 1_000  # the longest sensible duration, with every unit once, has 86 characters
_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
#: The syntax of durations as a regular expression, for the JSON Schema of pipeline files.
DURATION: Final = rf"(?:{_PART.pattern})+|{_NUMBER.pattern}"


def seconds_of(text: str) -> float | None:
    """Parse `90s`, `10m`, `1h30m`, `500ms`, `1d` or a plain number to seconds. Return None if it is invalid."""
    if _NUMBER.fullmatch(text):
        return float(text)
    parts = _PART.findall(text) if len(text) <= _CHARS_MAX else []
    if not parts or "".join(number + unit for number, unit in parts) != text:
        return None
    return round(sum(float(number) * _UNITS_S[unit] for number, unit in parts), 6)

"""The caption of a run: its title and the parameters that it was given, short enough for lists and messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core import limits
from pistage.value import Frozen, field

_JOINERS: Final = "\u200c\u200d"  # not printable, but Persian words and emoji need them


class Caption(Frozen):
    """What tells a run from others of its pipeline. Each text is one line. Secret parameters are not even counted."""

    title: str = ""
    parameters: Mapping[str, str] = field(default_factory=dict)
    parameters_left_out: int = 0


def caption_of(title: str, parameters: Mapping[str, str]) -> Caption | None:
    """The caption, cut to its limits; None if it would be empty."""
    names = sorted(parameters)[: limits.CAPTION_PARAMETERS_MAX]
    caption = Caption(
        title=short_line(title, limits.TITLE_CHARS_MAX),
        parameters={name: short_line(parameters[name], limits.CAPTION_VALUE_CHARS_MAX) for name in names},
        parameters_left_out=len(parameters) - len(names),
    )
    return None if caption == Caption() else caption


def short_line(text: str, chars_max: int) -> str:
    """The text on one line, with a space for control characters. If it is cut, it ends with an ellipsis."""
    start = text.lstrip()[: 4 * chars_max]
    line = " ".join("".join(char if char.isprintable() or char in _JOINERS else " " for char in start).split())
    is_whole = len(line) <= chars_max and len(start) >= len(text.strip())
    return line if is_whole else line[: chars_max - 1] + "…"

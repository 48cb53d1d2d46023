"""The caption of a run: its title and the parameters that it was given, short enough for lists and messages."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core import limits
from pistage.core.values.lines import short_line
from pistage.value import Frozen, field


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

"""The caption of a run: its title and supplied parameters, shortened for lists and notifications."""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core import limits
from pistage.core.values.lines import short_line
from pistage.value import Frozen, field


class Caption(Frozen):
    """The title and parameters that distinguish a run from other runs of its pipeline.

    Each string is a single line. Secret parameters are omitted, even from the count in `parameters_left_out`.
    """

    title: str = ""
    parameters: Mapping[str, str] = field(default_factory=dict)
    parameters_left_out: int = 0


def caption_of(title: str, parameters: Mapping[str, str]) -> Caption | None:
    """Build the short description of a run for lists and notifications, from its title and parameters.

    Both are truncated to the size limits. Return None if there is neither a title nor a parameter.
    """
    names = sorted(parameters)[: limits.CAPTION_PARAMETERS_MAX]
    caption = Caption(
        title=short_line(title, limits.TITLE_CHARS_MAX),
        parameters={name: short_line(parameters[name], limits.CAPTION_VALUE_CHARS_MAX) for name in names},
        parameters_left_out=len(parameters) - len(names),
    )
    return None if caption == Caption() else caption

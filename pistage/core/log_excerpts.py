"""Selects the relevant log lines of a failed step."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from pistage.core.values.plaintext import to_plain_text
from pistage.core.values.text import truncate_end

LOG_LINES: Final = 300  # how many of the last lines to select from
_LAST_LINES: Final = 15
_ERROR_LINES: Final = 5
_LINE_CHARS_MAX: Final = 300
_GAP: Final = "…"
#: A word that suggests an error, also as the end of a name such as `ValueError`, or npm's `ERR!`. A file name such as
#: `error.log` does not match.
_ERROR: Final = re.compile(r"(?i)(?:error|exception|\bfatal|\bpanic|\bfailed)\b(?!\.\w)|\bERR!")
#: The start of a workflow command such as `::group::` or `::error file=a::`, or of a GitLab section marker. Errors and
#: warnings in this form are dropped too, because they are listed separately as the run's problems.
_MARKER: Final = re.compile(r"::(?:group|endgroup|error|warning|notice|add-mask)\b.*::|section_(?:start|end):\d+:")


def relevant_lines(log: Iterable[str]) -> list[str]:
    """Return the last lines of a log as plain text, preceded by the first earlier lines that look like errors.

    Blank lines and markers are dropped, and a redrawn line keeps its final text. "…" stands for other omitted lines.
    """
    final = map(_final_text, log)
    lines = [truncate_end(line, _LINE_CHARS_MAX) for line in final if line and not _MARKER.match(line.lstrip())]
    tail_start = max(0, len(lines) - _LAST_LINES)
    error_indexes = [index for index in range(tail_start) if _ERROR.search(lines[index])]
    tail_indexes = range(tail_start, len(lines))
    chosen = []
    next_index = 0  # the line that would follow without a gap
    for index in (*error_indexes[:_ERROR_LINES], *tail_indexes):
        if index != next_index:
            chosen.append(_GAP)
        chosen.append(lines[index])
        next_index = index + 1
    return chosen


def _final_text(line: str) -> str:
    """Return the text that a line ends up showing. A progress bar, for example, redraws its line many times."""
    # The plain text has a newline wherever the line was redrawn.
    _, _, after_last_redraw = to_plain_text(line).rstrip().rpartition("\n")
    return after_last_redraw

"""Truncates user-supplied text to one printable line, for lists and messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

_JOINERS: Final = "\u200c\u200d"  # not printable, but Persian words and emoji need them


def short_line(text: str, chars_max: int) -> str:
    """Return `text` as one line of at most `chars_max` characters, ending with an ellipsis if it was truncated.

    Control characters become spaces.
    """
    start = text.lstrip()[: 4 * chars_max]  # bounds the work, with room for whitespace that is collapsed below
    printable = "".join(char if char.isprintable() or char in _JOINERS else " " for char in start)
    line = " ".join(printable.split())
    start_has_all_text = len(start) >= len(text.strip())
    is_whole = start_has_all_text and len(line) <= chars_max
    return line if is_whole else line[: chars_max - 1] + "…"


def counted_names(count: int, noun: str, names: Sequence[str]) -> str:
    """Format a count with the first names, as in "5 tests (a, b, …)"."""
    counted = f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"
    if not names:
        return counted
    more = ", …" if count > len(names) else ""
    return f"{counted} ({', '.join(names)}{more})"

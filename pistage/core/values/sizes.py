"""Formatting of byte counts in human-readable units."""

from __future__ import annotations


def size_text(count: float) -> str:
    """Format a number of bytes in binary units, such as "1.5 MiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"

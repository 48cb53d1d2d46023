"""Formats file paths for messages."""

from __future__ import annotations


def display_path(path: str) -> str:
    """Format a path for a message, handling invalid UTF-8 and unprintable characters."""
    text = path.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    is_plain = text != "" and text.isprintable() and text == text.strip()
    return text if is_plain else repr(text)

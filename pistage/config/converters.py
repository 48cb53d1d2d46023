"""Converts the raw strings of flags, environment variables and files into lists, paths and labels for settings."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def as_list(value: object) -> object:
    """Split a string such as "a, b" or "[a, b]" into a list. Return any other value unchanged."""
    if not isinstance(value, str):
        return value
    text = value.strip()
    text = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    return [part.strip() for part in text.split(",") if part.strip()]


def expand_home(value: Path) -> Path:
    """Expand a leading `~` as a shell does. Raise ValueError if there is no such home directory."""
    try:
        return value.expanduser()
    except RuntimeError:
        raise ValueError("there is no such home directory; write the full path") from None


def absolute_path(value: Path) -> Path:
    """Expand `~` and make the path absolute, because sandboxes and container engines have a different working
    directory.
    """
    return expand_home(value).absolute()


def labels_in(items: Iterable[str]) -> dict[str, str]:
    """Parse `key=value` labels into a dict. A key without a value means `key=true`."""
    labels = {}
    for item in items:
        key, equals, text = item.partition("=")
        labels[key.strip()] = text.strip() if equals else "true"
    return labels

"""Converts texts of flags, variables and files; shared by the settings of commands and services."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def as_list(value: object) -> object:
    """The items of a list in a flag or a variable: "a, b", with or without the brackets of YAML."""
    if not isinstance(value, str):
        return value
    text = value.strip()
    text = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    return [part.strip() for part in text.split(",") if part.strip()]


def expand_home(value: Path) -> Path:
    """Replace `~` by the home directory, as a shell does."""
    try:
        return value.expanduser()
    except RuntimeError:
        raise ValueError("there is no such home directory; write the full path") from None


def absolute_path(value: Path) -> Path:
    """The path from the root, with `~` replaced. Sandboxes and engines start elsewhere, and need it so."""
    return expand_home(value).absolute()


def labels_in(items: Iterable[str]) -> dict[str, str]:
    """Labels that are written as `key=value`. A key alone means `key=true`."""
    pairs = (item.partition("=") for item in items)
    return {key.strip(): text.strip() if equals else "true" for key, equals, text in pairs}

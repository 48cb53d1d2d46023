"""Describes a repository, trigger or token that has stopped working, or will, because its owner loses their role."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_NOUNS: Final = {"after": "after rule", "receiver": "notification channel"}


def stop_subject(stop: Mapping[str, Any]) -> str:
    """Name what stops, as in "the repository shop/prices"."""
    return f"the {_NOUNS.get(stop['kind'], stop['kind'])} {stop['name']}"


def stop_text(stop: Mapping[str, Any]) -> str:
    """Say when and why something stops. The text continues a sentence whose subject is its name."""
    if stop["stops_at"] is None:
        return f"has stopped: {stop['message']}"
    minute = stop["stops_at"][:16].replace("T", " ")  # "2025-03-01T09:30:15Z" becomes "2025-03-01 09:30"
    return f"will stop at {minute} UTC: {stop['message']}"

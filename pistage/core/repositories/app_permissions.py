"""The permissions that a GitHub App needs for a repository's settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.core.repositories.settings import Repository
from pistage.value import Frozen

_LEVELS: Final = {"read": 1, "write": 2, "admin": 3}


class NeededPermission(Frozen, kw_only=False):
    """A permission under its name in GitHub's API, and what happens without it."""

    name: str
    level: str
    consequence: str


def needed_permissions(settings: Repository) -> list[NeededPermission]:
    """Return what an App needs in a repository. For each name, the highest level comes last."""
    needed = [
        NeededPermission("contents", "read", "the repository cannot be read"),
        NeededPermission("pull_requests", "read", "pull requests get no runs"),
        NeededPermission("statuses", "write", "commits get no statuses"),
    ]
    if settings.has_comments:
        needed.append(NeededPermission("pull_requests", "write", "pull requests get no comments"))
    for name in settings.token_write:
        needed.append(NeededPermission(name, "write", f"steps get no provider token with {name}: write"))
    return needed


def permission_warnings(granted: Mapping[str, str], settings: Repository) -> list[str]:
    """Return a warning for each permission that the settings need, and that is not `granted` to the App."""
    return [
        f"{one.consequence} until the App has {one.level} access to {label_of(one.name)}"
        for one in needed_permissions(settings)
        if not _is_granted(one, granted)
    ]


def label_of(name: str) -> str:
    """Return the label of a permission on GitHub's pages."""
    labels = {"statuses": "Commit statuses", "security_events": "Code scanning alerts"}
    return labels.get(name) or name.replace("_", " ").capitalize()


def _is_granted(needed: NeededPermission, granted: Mapping[str, str]) -> bool:
    needed_rank = _LEVELS[needed.level]
    granted_level = granted.get(needed.name)
    if granted_level is None or granted_level not in _LEVELS:
        return False
    return _LEVELS[granted_level] >= needed_rank

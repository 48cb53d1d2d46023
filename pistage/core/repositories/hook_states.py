"""Decides when the masters rely on a repository's webhook, and how often they poll a repository until then."""

from __future__ import annotations

from typing import Final

from pistage.core.repositories.settings import HookState, Repository

#: The interval for a repository without a confirmed webhook, unless its settings have another.
POLL_S: Final = 30.0


def hook_state_of(settings: Repository) -> HookState | None:
    """Return the state of a repository's webhook, or None if the repository is meant to be polled.

    Below command version 8, no state was stored, so it is inferred. A webhook with a `hook_id` is confirmed unless
    `poll_s` is also set, which means that its test delivery did not arrive. The webhook of a GitHub App has no
    `hook_id` and was never tested, so it is unconfirmed.
    """
    is_meant_to_be_polled = settings.poll_s is not None and not settings.hook_id
    if not settings.forge or is_meant_to_be_polled:
        return None
    if settings.hook_state is not None:
        return settings.hook_state
    return HookState.CONFIRMED if settings.hook_id and settings.poll_s is None else HookState.UNCONFIRMED


def poll_interval_s(settings: Repository) -> float | None:
    """Return how often the masters poll a repository, or None if they rely on its webhook."""
    state = hook_state_of(settings)
    if state is None:
        return settings.poll_s
    return None if state is HookState.CONFIRMED else POLL_S

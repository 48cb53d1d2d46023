"""Decides when the masters rely on a repository's webhook, and how often they poll a repository until then."""

from __future__ import annotations

from typing import Final

from pistage.core.repositories.settings import HookState, Repository

#: The interval for a repository without a confirmed webhook, unless its settings have another.
POLL_S: Final = 30.0


def hook_state_of(settings: Repository) -> HookState | None:
    """Return the state of a repository's webhook, or None if the repository is meant to be polled.

    A webhook is confirmed once the masters know that its deliveries arrive. `settings.forge` is the repository's Git
    provider, without which there is no webhook.
    """
    is_meant_to_be_polled = settings.poll_s is not None and not settings.hook_id
    if not settings.forge or is_meant_to_be_polled:
        return None
    if settings.hook_state is not None:
        return settings.hook_state
    # Settings from before command version 8 have no `hook_state`, so infer it.
    if not settings.hook_id:  # the webhook of a GitHub App, which was never tested
        return HookState.UNCONFIRMED
    if settings.poll_s is not None:  # polling was turned on because the test delivery did not arrive
        return HookState.UNCONFIRMED
    return HookState.CONFIRMED


def poll_interval_s(settings: Repository) -> float | None:
    """Return how often the masters poll a repository, or None if they rely on its webhook."""
    state = hook_state_of(settings)
    if state is None:
        return settings.poll_s
    return None if state is HookState.CONFIRMED else POLL_S

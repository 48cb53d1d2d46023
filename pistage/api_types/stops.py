"""API types for what stops with its owner's role, or when it expires."""

from typing import Any, NotRequired, TypedDict


class OwnedStop(TypedDict, total=False):
    """A resource that has stopped because a user lost their role, or that will stop when the user's role lapses.

    With the `cause` "expiry", it is a token or certificate that expires. It then has no `user`, its `message` is a
    whole sentence, and its `kind` is provider, repository, token, join_token, certificate or vault.

    With the `cause` "upgrade", it is an action or a trigger that keeps running, although new rules would refuse it or
    change what it does. It then has no `user`, `stops_at` or `remedy`, and its `kind` can also be action.
    """

    cause: str  # role, expiry or upgrade
    kind: str  # repository, schedule, webhook, after, receiver or token; the schedules in files name their repository
    name: str
    user: str
    stops_at: str | None  # the time of the lapse, which each login of the user postpones; null if it has stopped
    message: str
    hint: str
    remedy: dict[str, Any]


class Takeover(TypedDict, total=False):
    """A resource that the caller has just taken over."""

    kind: str
    name: str
    owner: str
    stop: OwnedStop | None  # set if the new owner's role lapses too
    secret: NotRequired[str]  # a webhook's new secret; no other response contains it

"""Answers about secrets and the logins of registries. None has a value."""

from __future__ import annotations

from typing import TypedDict


class SuspendedBinding(TypedDict, total=False):
    """The binding of a secret to a repository or a branch, which counts for nothing until an admin renews it."""

    secret: str
    repository: str
    branch: str  # "" for all of the repository
    reason: str


class ShownSecret(TypedDict, total=False):
    """A secret without its value, and who may use it."""

    name: str
    version: int
    owner: str
    at: str
    actions: list[str]
    agents: list[str]
    untrusted: bool
    source: str
    approved_by: list[str]
    repositories: list[str]
    branches: list[str]  # this and the next are patterns
    tags: list[str]
    suspended: list[SuspendedBinding]


class SealedAnew(TypedDict, total=False):
    """How many secrets have a new seal."""

    sealed: int


class KeptLogin(TypedDict, total=False):
    """The login of a registry without its password. `username` is null if this master cannot open it."""

    name: str
    username: str | None
    owner: str
    at: str
    untrusted: bool

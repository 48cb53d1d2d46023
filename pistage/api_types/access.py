"""Answers about users, their tokens, and the members of a project. Only a new token shows its secret."""

from __future__ import annotations

from typing import NotRequired, TypedDict


class LinkedAccount(TypedDict, total=False):
    """An account of a user at a forge, or at the provider of single sign-on."""

    provider: str  # the URL of the forge, or the issuer
    account_id: str  # "" if only the login is known
    logins: list[str]
    is_sso: bool  # the user logs in with it


class User(TypedDict, total=False):
    """A person or a service account."""

    name: str
    kind: str  # local, sso or service
    is_operator: bool
    is_operator_by_group: bool  # a group of single sign-on makes them one
    has_password: bool
    roles: dict[str, str]  # by project
    groups: list[str]  # of single sign-on, at the last login
    former_names: list[str]  # to which they still answer in approvals
    accounts: list[LinkedAccount]
    owner: str  # who added them
    at: str


class ListedToken(TypedDict, total=False):
    """A token without its secret. The cluster's own has the id `cluster`, and neither user, maker nor times."""

    id: str
    name: str
    user: str | None
    project: str | None  # None: all of its user's
    role: str | None  # None: whatever its user has
    owner: str | None  # who made it
    at: str | None
    expires_at: str | None
    used_at: str | None  # None: never


class NewToken(ListedToken, total=False):
    """A token with its secret, which no other answer has."""

    token: str
    allows: str | None  # now: "operator", or its highest role; None if its user has none there
    is_shortened: bool  # it expires with the token that made it, sooner than was asked
    ends_with_groups: bool  # it expires sooner, with a role that a group gives in a strict project


class ProjectMember(TypedDict, total=False):
    """A user's role in a project."""

    name: str
    kind: str  # of the user
    project: str
    role: str
    is_by_group: bool  # a group of single sign-on gives it, so it cannot be removed here
    is_operator: bool  # and so an admin, whatever the role


class UserDependent(TypedDict, total=False):
    """Something that acts for a user, or whose credential they have seen. It stops with their role."""

    kind: str  # repository, schedule, webhook, after, receiver, run, token, join_token or invitation
    project: str  # "" for the whole cluster
    name: str
    is_transferable: bool
    url: NotRequired[str]  # of a receiver, without its path
    secret: NotRequired[str]  # the new one after a transfer; no other answer has it
    problem: NotRequired[str]  # why the transfer has made no new secret


class UserDependents(TypedDict, total=False):
    """All that stops when a user leaves, or that was handed over."""

    items: list[UserDependent]

"""Raft commands for user identities: linked external accounts, single sign-on groups and renames."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Tagged


class LinkAccount(Tagged, tag="link_account", since=5):
    """Link an external account to a user, by account id, login name, or both."""

    at: int = 0
    user: str
    provider: str  # URL of a Git provider, or the single sign-on issuer
    account_id: str = ""
    login: str = ""
    is_sso: bool = False  # the user logs in with this account, which replaces any earlier one
    # True if the user made the link, instead of an administrator. Such a link proves that the user owns this account.
    # The user may still have further accounts at the provider that they have not linked.
    is_self: Annotated[bool, Since(8)] = False


class UnlinkAccount(Tagged, tag="unlink_account", since=5):
    """Remove a user's linked accounts at a provider: those with this id or login, or all if neither is given."""

    at: int = 0
    user: str
    provider: str
    account_id: str = ""
    login: str = ""
    keeps_link: Annotated[bool, Since(8)] = False  # keep the link, and only stop `account_id` from logging in


class LapseGroups(Tagged, tag="lapse_groups", since=5):
    """Expire group-based roles in strict projects for a batch of users whose last login was too long ago."""

    at: int = 0


class RenameUser(Tagged, tag="rename_user", since=5):
    """Rename a user. Their roles, tokens and other property move to the new name, and the old name stays reserved."""

    at: int = 0
    name: str
    new_name: str


PersonCommand = LinkAccount | UnlinkAccount | LapseGroups | RenameUser

"""Commands about who a user is: their accounts elsewhere, their groups, and their name."""

from __future__ import annotations

from pistage.value import Tagged


class LinkAccount(Tagged, tag="link_account", since=5):
    """Link an account to a user, by its id, its login, or both."""

    at: int = 0
    user: str
    provider: str  # the URL of a forge, or the issuer of single sign-on
    account_id: str = ""
    login: str = ""
    is_sso: bool = False  # the user logs in with it, in place of an earlier one


class UnlinkAccount(Tagged, tag="unlink_account", since=5):
    """Remove the links of a user at a provider: those with this id or login, or all if neither is given."""

    at: int = 0
    user: str
    provider: str
    account_id: str = ""
    login: str = ""


class LapseGroups(Tagged, tag="lapse_groups", since=5):
    """End the roles that groups give in strict projects, for some users whose last login is too long ago."""

    at: int = 0


class RenameUser(Tagged, tag="rename_user", since=5):
    """Give a user another name. All that they hold follows, and the old name is given to nobody else."""

    at: int = 0
    name: str
    new_name: str


PersonCommand = LinkAccount | UnlinkAccount | LapseGroups | RenameUser

"""Commands about who a user is: their accounts elsewhere, their groups, and their name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkAccount:
    """Link an account to a user, by its id, its login, or both."""

    kind: Literal["link_account"] = "link_account"
    at: int = 0
    user: str
    provider: str  # the URL of a forge, or the issuer of single sign-on
    account_id: str = ""
    login: str = ""
    is_sso: bool = False  # the user logs in with it, in place of an earlier one


@dataclass(frozen=True, slots=True, kw_only=True)
class UnlinkAccount:
    """Remove the links of a user at a provider: those with this id or login, or all if neither is given."""

    kind: Literal["unlink_account"] = "unlink_account"
    at: int = 0
    user: str
    provider: str
    account_id: str = ""
    login: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class LapseGroups:
    """End the roles that groups give in strict projects, for some users whose last login is too long ago."""

    kind: Literal["lapse_groups"] = "lapse_groups"
    at: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RenameUser:
    """Give a user another name. All that they hold follows, and the old name is given to nobody else."""

    kind: Literal["rename_user"] = "rename_user"
    at: int = 0
    name: str
    new_name: str


PersonCommand = LinkAccount | UnlinkAccount | LapseGroups | RenameUser

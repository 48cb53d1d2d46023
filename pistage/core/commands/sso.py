"""The command of single sign-on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from pistage.core.access import Role


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncSsoUser:
    """Record what the provider said at a login, in place of what groups gave before. Adds the user if needed."""

    kind: Literal["sync_sso_user"] = "sync_sso_user"
    at: int = 0
    subject: str  # with its issuer
    name: str  # for a new user; refused if it is taken or reserved, but numbered before version 5
    groups: tuple[str, ...]
    roles: Mapping[str, Role]  # by project
    is_operator: bool
    logins: tuple[str, ...] = ()  # what the provider calls the user

"""The command of single sign-on."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.access import Role
from pistage.core.field_versions import Since
from pistage.value import Tagged


class SyncSsoUser(Tagged, tag="sync_sso_user", since=4):
    """Record what the provider said at a login, in place of what groups gave before. Adds the user if needed."""

    at: int = 0
    subject: str  # with its issuer
    name: str  # for a new user; refused if it is taken or reserved, but numbered before version 5
    groups: tuple[str, ...]
    roles: Mapping[str, Role]  # by project
    is_operator: bool
    logins: Annotated[tuple[str, ...], Since(5)] = ()  # what the provider calls the user

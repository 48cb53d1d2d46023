"""The Raft command that records a single sign-on (SSO) login."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from pistage.core.access import Role
from pistage.core.field_versions import Since
from pistage.value import Tagged


class SyncSsoUser(Tagged, tag="sync_sso_user", since=4):
    """Record the groups and roles that the identity provider reported at login, replacing the previous ones.

    Creates the user if needed.
    """

    at: int = 0
    subject: str  # issuer and subject
    # Name for a new user. A taken or reserved name is rejected; before command version 5 it gets a numeric suffix.
    name: str
    groups: tuple[str, ...]
    roles: Mapping[str, Role]  # by project
    is_operator: bool
    logins: Annotated[tuple[str, ...], Since(5)] = ()  # the user's login names at the provider

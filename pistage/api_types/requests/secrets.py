"""Request bodies for secrets and container registry logins."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.value import Hidden

_Name = Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
_Approver = Annotated[str, Meta(min_length=1, max_length=2 * limits.NAME_CHARS_MAX)]


class SecretBody(Body):
    """A secret's value and the restrictions on its use. An omitted key keeps its current value."""

    value: Hidden[Annotated[str, Meta(min_length=1, max_length=limits.SECRET_BYTES_MAX)] | None] = None
    source: Annotated[str, Meta(min_length=1, max_length=limits.SECRET_SOURCE_CHARS_MAX)] | None = None
    actions: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None
    agents: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None
    untrusted: bool | None = None
    approved_by: Annotated[list[_Approver], Meta(max_length=limits.APPROVERS_MAX)] | None = None
    repositories: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None
    branches: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None
    tags: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None
    environments: Annotated[list[_Name], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)] | None = None


class RegistryLoginBody(Body):
    """Credentials for a container registry. If `untrusted` is true, untrusted runs also pull images with them."""

    username: Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
    password: Hidden[Annotated[str, Meta(min_length=1, max_length=limits.SECRET_BYTES_MAX // 4)]]
    untrusted: bool = False


class RegistrySourceBody(Body):
    """A registry login whose password has an external source. A credential helper also supplies `username`."""

    source: Annotated[str, Meta(min_length=1, max_length=limits.SECRET_SOURCE_CHARS_MAX)]
    username: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    untrusted: bool = False

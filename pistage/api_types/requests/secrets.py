"""Bodies of requests about secrets and the logins of registries."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from pistage.api_types.requests.common import Body
from pistage.core import limits

_Name = Annotated[str, Field(min_length=1, max_length=limits.NAME_CHARS_MAX)]
_Approver = Annotated[str, Field(min_length=1, max_length=2 * limits.NAME_CHARS_MAX)]


class SecretBody(Body):
    """The value of a secret, and who may use it. What is left out stays as it is."""

    value: str | None = Field(None, min_length=1, max_length=limits.SECRET_BYTES_MAX, repr=False)
    source: str | None = Field(None, min_length=1, max_length=limits.SECRET_SOURCE_CHARS_MAX)
    actions: list[_Name] | None = Field(None, max_length=limits.SECRET_RULE_ITEMS_MAX)
    agents: list[_Name] | None = Field(None, max_length=limits.SECRET_RULE_ITEMS_MAX)
    untrusted: bool | None = None
    approved_by: list[_Approver] | None = Field(None, max_length=limits.APPROVERS_MAX)
    repositories: list[_Name] | None = Field(None, max_length=limits.SECRET_RULE_ITEMS_MAX)
    branches: list[_Name] | None = Field(None, max_length=limits.SECRET_RULE_ITEMS_MAX)
    tags: list[_Name] | None = Field(None, max_length=limits.SECRET_RULE_ITEMS_MAX)


class RegistryLoginBody(Body):
    """The login of a registry. With `untrusted` runs that are marked so pull with it, too."""

    username: str = Field(min_length=1, max_length=limits.NAME_CHARS_MAX)
    password: str = Field(min_length=1, max_length=limits.SECRET_BYTES_MAX // 4, repr=False)
    untrusted: bool = False

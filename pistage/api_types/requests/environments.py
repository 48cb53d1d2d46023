"""Bodies of requests about environments."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits

_Name = Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
_Names = Annotated[tuple[_Name, ...], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)]


class EnvironmentBody(Body):
    """Which repositories may deploy, and with patterns, which of their refs. Without any the rule is removed."""

    repositories: _Names = ()
    branches: _Names = ()
    tags: _Names = ()


class RollbackBody(Body):
    """The run whose deployment is repeated; by default the previous success."""

    to: Annotated[str, Meta(min_length=1)] | None = None

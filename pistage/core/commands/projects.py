"""Commands about projects."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.quotas import Quota
from pistage.value import Tagged, field


class PutProject(Tagged, tag="put_project", since=4):
    """Add a project, or change its settings."""

    at: int = 0
    name: str
    is_public: bool = False
    uses_shared_agents: bool = True  # those that are given to no project
    quota: Quota = field(default_factory=Quota)
    owner: str
    is_strict: Annotated[bool, Since(5)] = False


class RemoveProject(Tagged, tag="remove_project", since=4):
    """Remove a project whose runs have ended. It must be empty, unless all that it has `is_purged`.

    One command removes only some runs: repeat it until the answer says `is_removed`.
    """

    at: int = 0
    name: str
    is_purged: bool = False


ProjectCommand = PutProject | RemoveProject

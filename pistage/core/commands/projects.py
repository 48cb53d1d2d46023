"""Raft commands that create, configure and remove projects."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import CreateKey, Since
from pistage.core.quotas import Quota
from pistage.value import Tagged, field


class PutProject(Tagged, tag="put_project", since=4):
    """Add a project, or change its settings."""

    at: int = 0
    name: str
    is_public: bool = False
    uses_shared_agents: bool = True  # shared agents are those not assigned to any project
    quota: Quota = field(default_factory=Quota)
    owner: str
    is_strict: Annotated[bool, Since(5)] = False
    create_key: CreateKey = ""


class RemoveProject(Tagged, tag="remove_project", since=4):
    """Remove a project that has no unfinished runs.

    The project must be empty unless `is_purged` is set, which deletes its contents.

    Each command deletes a limited number of runs, so repeat it until the result has `is_removed` set.
    """

    at: int = 0
    name: str
    is_purged: bool = False


ProjectCommand = PutProject | RemoveProject

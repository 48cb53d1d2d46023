"""Commands about projects."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from pistage.core.quotas import Quota


@dataclass(frozen=True, slots=True, kw_only=True)
class PutProject:
    """Add a project, or change its settings."""

    kind: Literal["put_project"] = "put_project"
    at: int = 0
    name: str
    is_public: bool = False
    uses_shared_agents: bool = True  # those that are given to no project
    quota: Quota = field(default_factory=Quota)
    owner: str
    is_strict: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveProject:
    """Remove a project whose runs have ended. It must be empty, unless all that it has `is_purged`.

    One command removes only some runs: repeat it until the answer says `is_removed`.
    """

    kind: Literal["remove_project"] = "remove_project"
    at: int = 0
    name: str
    is_purged: bool = False


ProjectCommand = PutProject | RemoveProject

"""Deployment environments: their names, the rules for which refs may deploy, and the states of deployments."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final

from pistage.core import limits
from pistage.core.repositories.ref_rules import is_among, refs_text
from pistage.value import Frozen

#: The hint for an invalid environment name.
ENVIRONMENT_NAMES: Final = "write a name without spaces, such as production or review/fix-7"


class DeploymentState(StrEnum):
    """The progress of a task's deployment to an environment, such as queued, running or superseded.

    Final results that come from the task, such as `succeeded` and `failed`, are not listed here. They use the enum
    `State`.
    """

    PLANNED = auto()  # its task is waiting for other tasks
    DUE = auto()  # waiting for the leader's decision
    CONFIRMING = auto()  # waiting for an admin, because its order relative to other deployments is unknown
    ASKING = auto()  # waiting for the approval of its task
    QUEUED = auto()  # waiting for the environment's lock
    RUNNING = auto()  # holds the environment's lock
    SUPERSEDED = auto()
    REFUSED = auto()
    KEPT = auto()  # carried over by a retry that did not repeat it


class EnvironmentRule(Frozen):
    """The restriction on which repositories, branches and tags may deploy to an environment.

    If `repositories` is empty, no restriction has been set. The patterns in `branches` and `tags` are optional.
    Repositories are matched by `repository_ids`, which were resolved from the names when the rule was set.
    """

    repositories: tuple[str, ...] = ()
    repository_ids: tuple[str, ...] = ()
    branches: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    def allows(self, repository_id: str | None, ref: str) -> bool:
        """Return whether a run of this repository and ref may deploy."""
        is_any_ref = not self.branches and not self.tags
        return repository_id in self.repository_ids and (is_any_ref or is_among(ref, self.branches, self.tags))

    @property
    def text(self) -> str:
        """Return a description of the rule, such as "branch main of shop/prices"."""
        return f"{refs_text(self.branches, self.tags) or 'any ref'} of {' or '.join(self.repositories)}"


def is_environment_name(text: str) -> bool:
    """Return whether `text` is a valid environment name."""
    is_word = len(text) <= limits.NAME_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and all(part.strip(".") for part in text.split("/"))

"""Environments: their names, which refs may deploy to them, and the states of deployments."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final

from pistage.core import limits
from pistage.core.repositories.ref_rules import is_among, refs_text
from pistage.value import Frozen

#: How a name is written, for hints.
ENVIRONMENT_NAMES: Final = "write a name without spaces, such as production or review/fix-7"


class DeploymentState(StrEnum):
    """The state of a deployment, unless that is how its task has ended: then it is a `State`."""

    PLANNED = auto()  # its task waits for other tasks
    DUE = auto()  # it waits for the leader's verdict
    CONFIRMING = auto()  # it waits for an admin, since its order is not known
    ASKING = auto()  # it waits for the approval of its task
    QUEUED = auto()  # it waits for the lock
    RUNNING = auto()  # it holds the lock
    SUPERSEDED = auto()
    REFUSED = auto()
    KEPT = auto()  # its run is a retry that did not repeat it


class EnvironmentRule(Frozen):
    """Which repositories may deploy, and with patterns, which of their refs. Without repositories there is no rule.

    It is bound to `repository_ids`: the repositories that had these names when it was set.
    """

    repositories: tuple[str, ...] = ()
    repository_ids: tuple[str, ...] = ()
    branches: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    def allows(self, repository_id: str | None, ref: str) -> bool:
        """Whether a run of this repository and ref may deploy."""
        is_any_ref = not self.branches and not self.tags
        return repository_id in self.repository_ids and (is_any_ref or is_among(ref, self.branches, self.tags))

    @property
    def text(self) -> str:
        """In words: "branch main of shop/prices"."""
        return f"{refs_text(self.branches, self.tags) or 'any ref'} of {' or '.join(self.repositories)}"


def is_environment_name(text: str) -> bool:
    """Whether a string can be the name of an environment."""
    is_word = len(text) <= limits.NAME_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and all(part.strip(".") for part in text.split("/"))

"""Deployment environments: their names, the rules for which refs may deploy, and the states of deployments.

Several repositories can each have an environment of the same name. An environment's "scope" says whose it is: the name
of a repository, `SHARED` or `SUBMITTED`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Annotated, Final

from pistage.core import limits
from pistage.core.field_versions import Since
from pistage.core.repositories.ref_rules import is_among, refs_text
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: The hint for an invalid environment name.
ENVIRONMENT_NAMES: Final = "write a name without spaces, such as production or review/fix-7"
#: The prefix of the environments that a task can retire.
PREVIEWS: Final = "review/"
#: The scope of an environment that all repositories of its project share.
SHARED: Final = ""
#: The scope of an environment that no repository has used yet, for example one that was created by a run that a user
#: submitted without a repository. It is not a valid repository name.
SUBMITTED: Final = "(submitted)"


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
    KEPT = auto()  # not repeated: carried over by a retry, or skipped by `paths`


class PauseKind(StrEnum):
    """Why an environment is paused, which holds its deployments back."""

    FREEZE = auto()  # an admin has frozen it
    RESTORE = auto()  # the cluster was restored from a backup
    ROLLBACK = auto()  # it was rolled back
    LOST = auto()  # a deployment's attempt was lost, and may still be changing the environment

    @property
    def needs_admin(self) -> bool:
        """Return whether only an admin, and not a runner, may end this pause or let one deployment through it."""
        return self in {PauseKind.FREEZE, PauseKind.RESTORE}


class EnvironmentRule(Frozen):
    """The restriction on which repositories, branches and tags may deploy to an environment.

    If `repositories` is empty, no restriction has been set. The patterns in `branches` and `tags` are optional.
    Repositories are matched by `repository_ids`, which were resolved from the names when the rule was set.

    `approved_by` lists who must approve each deployment, like `by` in `approve`. If `owns_subject` is true, the
    identity tokens of deployments have the environment in their subject. The state machine sets that field.
    """

    repositories: tuple[str, ...] = ()
    repository_ids: tuple[str, ...] = ()
    branches: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    approved_by: Annotated[tuple[str, ...], Since(6)] = ()
    owns_subject: Annotated[bool, Since(6)] = False

    def allows(self, repository_id: str | None, ref: str) -> bool:
        """Return whether a run of this repository and ref may deploy."""
        is_any_ref = not self.branches and not self.tags
        return repository_id in self.repository_ids and (is_any_ref or is_among(ref, self.branches, self.tags))

    def names_another(self, repository: str | None, repository_id: str | None) -> bool:
        """Return whether the rule lists the name `repository`, but means a different repository with that name."""
        return repository in self.repositories and repository_id not in self.repository_ids

    @property
    def text(self) -> str:
        """Return a description of the rule, such as "branch main of shop/prices"."""
        return f"{refs_text(self.branches, self.tags) or 'any ref'} of {' or '.join(self.repositories)}"


def is_environment_name(text: str) -> bool:
    """Return whether `text` is a valid environment name. No part between slashes may be empty or only dots."""
    is_word = len(text) <= limits.NAME_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and all(part.strip(".") for part in text.split("/"))


def select_scope(name: str, scopes: Sequence[str], repository: str = "") -> str:
    """Return the scope of the environment that a user means by `name`, given the `scopes` in which that name exists.

    The environment of `repository` is preferred, and then the shared one. Without `repository`, any other scope is
    accepted if it is the only one. Raises PistageError `not_found` if no scope fits, and `conflict` if several do.
    """
    for scope in (repository, SHARED):
        if scope in scopes:
            return scope
    if repository or not scopes:
        message = f"no environment {stable_repr(name)}"
        if repository:
            message += f" of {repository[:200]}"
        raise PistageError(Code.NOT_FOUND, message, hint="pistage environment ls lists them")
    if len(scopes) > 1:
        message = f"several repositories have an environment {stable_repr(name)}, such as {scopes[0]} and {scopes[1]}"
        raise PistageError(Code.CONFLICT, message, hint="select one with --repo, or with ?repository= in the API")
    return scopes[0]

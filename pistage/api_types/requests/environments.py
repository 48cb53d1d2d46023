"""Request bodies for environments and rollbacks."""

from __future__ import annotations

from typing import Annotated, Self

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.core.repositories.environments import EnvironmentRule, PauseKind

_Name = Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
_Names = Annotated[tuple[_Name, ...], Meta(max_length=limits.SECRET_RULE_ITEMS_MAX)]


class EnvironmentBody(Body):
    """An environment's deployment rule: the repositories that may deploy, and optional patterns for their branches and
    tags.

    An omitted key keeps its value, and a list replaces the stored one. `branches` and `tags` count as one list. Empty
    `repositories` remove the rule. `shared` moves the environment between its repository and the project.
    """

    repositories: _Names = ()
    branches: _Names = ()
    tags: _Names = ()
    approved_by: _Names = ()
    shared: bool | None = None

    def with_stored_rule(self, rule: EnvironmentRule) -> Self:
        """Return a copy with the parts of the stored `rule` that the request omits."""
        given = self.model_fields_set
        if "repositories" in given and not self.repositories:
            return self
        refs = {"branches": rule.branches, "tags": rule.tags} if given.isdisjoint({"branches", "tags"}) else {}
        return self.with_stored(repositories=rule.repositories, approved_by=rule.approved_by, **refs)


class FreezeBody(Body):
    """The reason for freezing an environment, which waiting deployments show."""

    reason: Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]


class RollbackBody(Body):
    """A request to roll back an environment.

    `to` is the run whose deployment is repeated. By default, the previous successful deployment is repeated.
    """

    to: Annotated[str, Meta(min_length=1)] | None = None


class ResumeEnvironmentBody(Body):
    """The pauses to end, by default all that the caller's role allows. With `only`, just that run passes them."""

    kinds: Annotated[tuple[PauseKind, ...], Meta(max_length=len(PauseKind))] = ()
    only: Annotated[str, Meta(min_length=1)] | None = None

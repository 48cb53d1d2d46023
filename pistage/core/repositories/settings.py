"""Forges and repositories as people set them up."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.value import Frozen


class ForgeKind(StrEnum):
    """Whose API a forge has. Forgejo has that of Gitea."""

    GITEA = "gitea"
    GITHUB = "github"
    GITLAB = "gitlab"


class Forge(Frozen):
    """A server of repositories with an API. `url` is its front page, without a slash at the end."""

    kind: ForgeKind
    url: str
    authority: str = ""  # PEM of the certificate authority that vouches for it, if the system does not know that
    app_id: str = ""  # of a GitHub App, which has a key in place of a token
    has_clone_token: bool = False


class ForkRule(StrEnum):
    """What a pull request from a fork starts. Its runs are untrusted in any case."""

    APPROVE = "approve"  # runs that wait for a member's approval of the commit
    RUN = "run"
    IGNORE = "ignore"


class Repository(Frozen):
    """A Git repository at `url`, which is HTTP or HTTPS. With a `forge`, `path` is its name there: `shop/prices`."""

    url: str
    forge: str = ""
    path: str = ""
    poll_s: float | None = None  # None: its hook tells of changes; it has both if no test delivery has arrived
    forks: ForkRule = ForkRule.APPROVE
    hook_id: str = ""  # at the forge
    authority: str = ""  # as that of a forge, for a repository without one
    untrusted_branches: Annotated[tuple[str, ...], Since(5)] = ()  # patterns
    untrusted_authors: Annotated[tuple[str, ...], Since(5)] = ()  # logins at the forge

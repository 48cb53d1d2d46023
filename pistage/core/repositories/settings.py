"""The settings of Git providers ("forges" in identifiers) and repositories, including the policy for forks."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from pistage.core.access import Role
from pistage.core.field_versions import Since
from pistage.value import Frozen, field

FORMER_URLS_KEPT: Final = 5


class ForgeKind(StrEnum):
    """The API dialect of a Git provider. Forgejo uses that of Gitea."""

    GITEA = "gitea"
    GITHUB = "github"
    GITLAB = "gitlab"


class ForgeLogin(Frozen):
    """The OAuth application with which users log in at a Git provider. The login is off without `groups`."""

    client_id: str
    groups: dict[str, Role]  # roles in the provider's project, by lowercase name
    #: The provider's ID of each group's organization, by lowercase name, because another account can take that name.
    organization_ids: dict[str, str] = field(default_factory=dict)
    needs_redirect_uri: Annotated[bool, Since(8)] = False  # the application may lack the masters' present address


class FollowedPattern(Frozen):
    """A pattern such as `shop/*`, whose repositories the leader adds as they appear."""

    pattern: str
    owner_id: str  # the provider's ID of `shop`, because another account can take that name
    owners: tuple[str, ...]  # the user who follows it, then the others who created that API token
    request: str  # the JSON body with which each repository is added


class Forge(Frozen):
    """A Git provider ("forge"): a Gitea, GitHub or GitLab server. `url` is its home page, without a trailing slash."""

    kind: ForgeKind
    url: str
    authority: str = ""  # its CA certificate as PEM, if the system does not trust it
    app_id: str = ""  # ID of a GitHub App, which authenticates with a key instead of a token
    has_clone_token: bool = False
    token_expires_at: Annotated[int, Since(7)] = 0  # in milliseconds UTC; 0 if the provider reports no expiry
    clone_token_expires_at: Annotated[int, Since(7)] = 0
    install_url: Annotated[str, Since(7)] = ""  # where an App that Pistage created gets access to repositories
    hook_url: Annotated[str, Since(7)] = ""  # that App's webhook, which serves all its repositories
    login: Annotated[ForgeLogin | None, Since(7)] = None
    followed: Annotated[tuple[FollowedPattern, ...], Since(7)] = ()
    removed_ids: Annotated[tuple[str, ...], Since(7)] = ()  # IDs, or else paths, that `followed` must not add again
    public_url: Annotated[str, Since(8)] = ""  # the masters' address that the provider was given; "" if unknown
    is_hook_confirmed: Annotated[bool, Since(8)] = False  # the webhook at `hook_url` delivers
    former_urls: Annotated[tuple[str, ...], Since(8)] = ()  # the server's URLs before its moves, latest first


class HookState(StrEnum):
    """What the masters know of a repository's webhook. They poll the repository unless it is confirmed."""

    UNCONFIRMED = "unconfirmed"  # no signed delivery has arrived
    CONFIRMED = "confirmed"
    MISSED = "missed"  # a poll has found a push that no delivery announced
    DUE = "due"  # the provider was reconnected, and the leader has yet to create the webhook again


class ForkRule(StrEnum):
    """The policy for pull requests from forks. Their runs are always untrusted."""

    APPROVE = "approve"  # runs wait until a project member approves the commit
    RUN = "run"
    IGNORE = "ignore"


class Repository(Frozen):
    """The settings of a Git repository at the HTTP(S) address `url`.

    If it has a Git provider (`forge`), `path` is its name there, such as `shop/prices`.
    """

    url: str
    forge: str = ""
    path: str = ""
    poll_s: float | None = None  # None if a webhook is to report changes; `poll_interval_s` gives the actual one
    forks: ForkRule = ForkRule.APPROVE
    hook_id: str = ""  # the webhook's ID at the Git provider
    authority: str = ""  # CA certificate as PEM, for a repository without a Git provider
    untrusted_branches: Annotated[tuple[str, ...], Since(5)] = ()  # patterns
    untrusted_authors: Annotated[tuple[str, ...], Since(5)] = ()  # login names at the Git provider
    token_write: Annotated[tuple[str, ...], Since(6)] = ()  # the permissions with which provider tokens may write
    token_branches: Annotated[tuple[str, ...], Since(7)] = ()  # patterns of the refs whose tokens may write
    token_tags: Annotated[tuple[str, ...], Since(7)] = ()
    reuses_merged: Annotated[bool, Since(6)] = False  # the default branch accepts results of merged pull requests
    has_comments: Annotated[bool, Since(6)] = False  # each pull request gets one comment with its results
    waives_second_approval: Annotated[bool, Since(7)] = False  # for an unknown starter, unless the project is strict
    former_urls: Annotated[tuple[str, ...], Since(7)] = ()  # from before renames, for submodules that still name them
    hook_state: Annotated[HookState | None, Since(8)] = None  # read it with `hook_state_of`

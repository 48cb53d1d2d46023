"""The settings of Git providers ("forges" in identifiers) and repositories, including the policy for forks.

`Since(7)` marks a field that can be set only when every master supports version 7 of the Raft commands.
"""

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
    #: The role that the members of each group get in the Pistage project. The keys are lowercase group names.
    groups: dict[str, Role]
    #: The provider's ID of each group's organization, by lowercase name. A name alone is not reliable, because another
    #: account can take it over.
    organization_ids: dict[str, str] = field(default_factory=dict)
    #: True if the masters' current address may be missing from the application's redirect URIs. A login clears it.
    needs_redirect_uri: Annotated[bool, Since(8)] = False


class FollowedPattern(Frozen):
    """A pattern such as `shop/*`, whose repositories the leader adds as they appear."""

    pattern: str
    owner_id: str  # the provider's ID of `shop`, because another account can take that name
    #: The user who added the pattern comes first. Any others are the users who created the API token used for that.
    owners: tuple[str, ...]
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
    #: The repositories that were removed, and that the `followed` patterns must not add again. Each is given by its ID
    #: at the provider, or by its path if the ID is unknown.
    removed_ids: Annotated[tuple[str, ...], Since(7)] = ()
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
    #: A task can request a token for the Git provider. `token_write` lists the permissions for which such a token may
    #: have write access. `token_branches` and `token_tags` are patterns of the refs whose runs may get that access.
    token_write: Annotated[tuple[str, ...], Since(6)] = ()
    token_branches: Annotated[tuple[str, ...], Since(7)] = ()
    token_tags: Annotated[tuple[str, ...], Since(7)] = ()
    reuses_merged: Annotated[bool, Since(6)] = False  # the default branch accepts results of merged pull requests
    has_comments: Annotated[bool, Since(6)] = False  # each pull request gets one comment with its results
    #: Accept one approver even if it is unknown who started a run. This has no effect in a strict project.
    waives_second_approval: Annotated[bool, Since(7)] = False
    #: The repository's URLs from before it was renamed. Submodules may still use them.
    former_urls: Annotated[tuple[str, ...], Since(7)] = ()
    hook_state: Annotated[HookState | None, Since(8)] = None  # read it with `hook_state_of`

"""API response types for Git providers ("forges") and for adding and removing repositories."""

from typing import Any, TypedDict

from pistage.api_types.common import Finding


class SetupProblem(TypedDict, total=False):
    """A problem of a Git provider's connection or of a webhook, and what to do about it."""

    kind: str  # address, expiry, pattern or webhook
    message: str
    hint: str
    remedy: dict[str, Any]


class ListedForge(TypedDict, total=False):
    """A registered Git provider, without its credentials."""

    name: str
    kind: str  # gitea, github or gitlab
    url: str
    app_id: str | None  # the GitHub App's id; None if the provider uses a token
    has_clone_token: bool
    token_expires_at: str | None  # None if the provider reports no expiry
    clone_token_expires_at: str | None
    problems: list[SetupProblem]  # a changed address, tokens that expire soon, and patterns that are not followed
    warnings: list[str]  # `problems`, written as sentences
    install_url: str | None  # for a GitHub App that Pistage created: the page that gives the App access to repositories
    authority: str  # the provider's CA certificate; "" for the system's
    client_id: str | None  # the id of the OAuth application for logins
    groups: dict[str, str]  # for each organization or team, the role that its members get when they log in
    followed: list[str]  # patterns of repository paths; a new repository that matches is added automatically
    repositories: int
    owner: str
    at: str


class AddedForge(TypedDict, total=False):
    """The result of adding or updating a Git provider, after it accepted the credentials."""

    name: str
    is_new: bool
    warnings: list[str]


class CreatedApp(TypedDict, total=False):
    """A GitHub App that was created from a manifest, and has yet to be installed."""

    install_url: str


class AvailableRepository(TypedDict, total=False):
    """A repository that a Git provider's credentials can access."""

    path: str
    name: str | None  # its name in the project; None unless it has been added
    problem: str  # why an admin must add it separately; "" if nothing is in the way


class AvailableRepositories(TypedDict, total=False):
    """The repositories at a Git provider, by path."""

    items: list[AvailableRepository]


class AddedHook(TypedDict, total=False):
    """A repository's webhook at its Git provider, and the result of a test delivery."""

    url: str
    is_public_url: bool  # the URL is based on the `public_url` setting, not on one master's address
    is_made: bool
    has_arrived: bool
    problem: str  # why the webhook was not created, or why no delivery arrived
    hint: str


class LintedFile(TypedDict, total=False):
    """A pipeline file on the default branch, with its diagnostics."""

    path: str
    findings: list[Finding]


class AddedRepository(TypedDict, total=False):
    """A repository that was added or updated, and what the masters found when they read it."""

    name: str
    url: str
    is_new: bool
    moved_from: str  # the previous URL; "" unless it changed
    forks: str
    poll_s: float | None  # None if a webhook reports changes
    hook: AddedHook | None  # None if polling was requested instead
    problem: str  # why the repository could not be read; "" on success
    branch: str | None  # the default branch; None if the repository is empty or was not read
    files: list[LintedFile]
    warnings: list[str]


class ChangedRepository(TypedDict, total=False):
    """The result of changing a repository's settings."""

    hook: AddedHook | None  # None unless the webhook was requested
    warnings: list[str]


class RenewedBranch(TypedDict, total=False):
    """A branch whose suspension has ended. `branch` is "" for the whole repository."""

    repository: str
    branch: str


class RemovedRepository(TypedDict, total=False):
    """The result of removing a repository, with warnings about any cleanup that is left to do."""

    warnings: list[str]

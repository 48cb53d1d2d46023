"""The interface that masters use for every Git provider ("forge" in identifiers).

Commits and files are read with Git instead of through this interface.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Protocol

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.statuses import CommitStatus
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.request_queue import RequestQueue
from pistage.value import Frozen, Hidden


class RateLimitedError(PistageError):
    """The Git provider's rate limit is exhausted for the next `wait_s` seconds."""

    def __init__(self, message: str, wait_s: float) -> None:
        super().__init__(Code.UNAVAILABLE, message)
        self.wait_s = wait_s


class ForgeCredentials(Frozen):
    """A Git provider's credentials, which are stored encrypted: a `token`, or the private key of a GitHub App.

    If `clone_token` is set, Git operations use it instead.
    """

    token: Hidden[str] = ""
    app_key: Hidden[str] = ""
    clone_token: Hidden[str] = ""
    hook_secret: Hidden[str] = ""  # of an App's own webhook
    client_secret: Hidden[str] = ""  # of the OAuth application for logins


class ForgeAccess(Frozen):
    """What the configured credentials may do in a repository that they can read, as reported by the Git provider."""

    may_post: bool  # False only if the provider reports that statuses may not be set
    can_test: bool  # a test delivery is possible; some providers need a commit for it
    warning: str = ""  # set if only some statuses may be posted
    id: str = ""  # as in `ForgeLocation`
    path: str = ""  # as in `ForgeLocation`
    may_comment: bool = True  # only for compatibility with Pistage 0.6.0; new code reads `permissions`
    permissions: Mapping[str, str] | None = None  # of a GitHub App, such as `contents: read`; None for a token


class ForgeLocation(Frozen):
    """A repository's id at its Git provider, which survives renames and is never reused, and its current path."""

    id: str
    path: str = ""  # "" if the provider does not report it
    is_marked_for_deletion: bool = False
    owner_id: str = ""
    #: The ID of the account or top-level group that decides who can push. It is "" for a mirror, whose commits come
    #: from elsewhere, and if the provider does not report it.
    organization_id: str = ""


class OpenPullRequest(Frozen):
    """An open pull request with its latest commit.

    `git_ref` is the ref that has the commit in the target repository.
    """

    about: PullRequest
    commit: str
    git_ref: str
    author: ForgeAccount | None = None


class PullRequestState(Frozen):
    """Whether a pull request is open, merged, or closed without a merge."""

    is_open: bool = False
    is_merged: bool = False
    merged_by: str = ""  # a login, if the Git provider reports it


class MergedPullRequest(Frozen):
    """A merged pull request. `merge_commit` is the last commit that the merge, squash or rebase put on its base."""

    about: PullRequest
    merge_commit: str
    # Its head commit according to the provider's list. On Gitea, that may have moved since the merge, so use
    # `fetch_merged_head` instead.
    listed_head: str


class PostedComment(Frozen):
    """A comment on a pull request. `body` is its Markdown."""

    id: int
    body: str


class ForgeRepository(Protocol):
    """The API of one repository at a Git provider. Every call has a timeout.

    Calls raise PistageError, whose message never contains a credential. The code is `unavailable` if a later retry may
    succeed, which includes `RateLimitedError`. Any other code means that a user must fix something first.
    """

    @property
    def url(self) -> str:
        """Return the URL of the repository's web page."""

    @property
    def queue(self) -> RequestQueue:
        """Return the queue that admits the repository's requests."""

    def commit_url(self, commit: str) -> str:
        """Return the URL of a commit's web page."""

    async def fetch_pull_requests(self) -> Sequence[OpenPullRequest]:
        """Return all open pull requests. Raises PistageError `too_large` above `limits.PULL_REQUESTS_MAX`."""

    async def fetch_pull_request_state(self, number: int) -> PullRequestState:
        """Return the current state of a pull request. One that was deleted counts as closed."""

    async def fetch_location(self, forge_id: str = "") -> ForgeLocation:
        """Return the id and current path of the repository that is now found at this client's path.

        With `forge_id`, look up the repository by that id instead.
        """

    async def fetch_is_private(self) -> bool:
        """Return whether the provider reports the repository as private or internal."""

    async def fetch_protection(self, branch: str) -> bool:
        """Return whether a branch is protected."""

    async def fetch_pushes(self, pages: int) -> Sequence[Push]:
        """Return the repository's recent pushes and ref deletions, from the Git provider's activity feed.

        Only the newest `pages` pages are read. The feed may lag a few seconds behind the Git repository.
        """

    async def fetch_merges_of(self, commit: str) -> Sequence[Push]:
        """Return who opened and who merged the pull requests that brought a commit to their base branches."""

    async def fetch_merged_pulls(self) -> Sequence[MergedPullRequest]:
        """Return the merged pull requests among the most recently updated closed ones."""

    async def fetch_merged_head(self, pull: MergedPullRequest) -> str:
        """Return the commit that was the head of a pull request when it was merged."""

    async def post_status(self, status: CommitStatus) -> None:
        """Set a commit status. Posting the same status again is not an error."""

    async def fetch_git_login(self) -> tuple[str, str]:
        """Return the least privileged user name and password available for Git. In an outage, they may expire soon."""

    async def create_token(self, forge_id: str, permissions: Mapping[str, str]) -> str:
        """Create a short-lived token for a step, limited to `permissions` in the repository with the id `forge_id`."""

    async def revoke_token(self, token: str) -> None:
        """Revoke a token that `create_token` returned."""

    # --- comments ---

    async def fetch_own_comments(self, number: int) -> Sequence[PostedComment]:
        """Return the comments that the account of the credentials wrote on a pull request, oldest first."""

    async def post_comment(self, number: int, body: str, comment_id: int | None = None) -> None:
        """Add a comment to a pull request, or replace the text of the comment `comment_id`."""

    async def delete_comment(self, number: int, comment_id: int) -> None:
        """Delete a comment from a pull request."""

    # --- setup ---

    @property
    def delivery_hint(self) -> str:
        """Return provider-specific advice for when webhook deliveries do not arrive."""

    async def fetch_access(self) -> ForgeAccess:
        """Return what the credentials may do in the repository.

        Raises PistageError `not_found` if it does not exist or the credentials cannot see it.
        """

    async def fetch_hooks(self) -> Mapping[str, str]:
        """Return the URLs of the repository's webhooks, by webhook id."""

    async def add_hook(self, url: str, secret: str) -> str:
        """Add a webhook for the events that can move a ref, and return its id."""

    async def remove_hook(self, hook_id: str) -> None:
        """Remove a webhook. Removing it again is not an error."""

    async def send_test(self, hook_id: str) -> None:
        """Ask the provider to send a test delivery to a webhook. It may arrive after this call returns."""


class ForgeApi(Protocol):
    """An authenticated API client for a Git provider. Calls raise the errors described in `ForgeRepository`."""

    @property
    def queues(self) -> Mapping[str, RequestQueue]:
        """Return the request queues, one for each rate limit.

        A token has a single queue, under the key "". A GitHub App has a queue for each installation, under the name of
        the account in which it is installed.
        """

    async def check(self) -> None:
        """Raise PistageError unless the server is the expected kind of Git provider and accepts the credentials."""

    async def fetch_expiry(self, token: str) -> datetime | None:
        """Return when a token of this provider expires, or None if the provider reports no expiry."""

    async def fetch_may_write(self, token: str) -> bool | None:
        """Return whether a token's scopes allow changes to repositories, or None if the provider does not report it."""

    async def fetch_repositories(self) -> Sequence[ForgeLocation]:
        """Return the repositories that the credentials can access, except archived ones and mirrors."""

    async def fetch_group_id(self, group: str) -> str:
        """Return the ID of an organization, or of a team such as `shop:developers` or `shop/developers` on GitLab."""

    async def fetch_logins(self, account_ids: Sequence[str]) -> dict[str, str]:
        """Return the logins of the accounts with these IDs, by ID. Accounts that are not found are left out."""

    def repository(self, path: str) -> ForgeRepository:
        """Return a client for the repository at a path such as `shop/prices`, without sending a request."""

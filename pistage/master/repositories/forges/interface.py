"""What the masters need of a repository at a forge. Commits and files are read with Git, not through this."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.statuses import CommitStatus
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden


class RateLimitedError(PistageError):
    """The forge takes no requests for `wait_s`."""

    def __init__(self, message: str, wait_s: float) -> None:
        super().__init__(Code.UNAVAILABLE, message)
        self.wait_s = wait_s


class ForgeCredentials(Frozen):
    """What is sealed of a forge: a `token`, or the private key of a GitHub App. Git gets the `clone_token`, if any."""

    token: Hidden[str] = ""
    app_key: Hidden[str] = ""
    clone_token: Hidden[str] = ""


class ForgeAccess(Frozen):
    """What a forge says of a repository that the credentials can read."""

    may_post: bool  # False only if the forge says that they may not set statuses
    can_test: bool  # it sends a test delivery, which some forges cannot do without a commit
    warning: str = ""  # of statuses that they may not set, although they may set others
    id: str = ""  # as `fetch_id` gives it


class OpenPullRequest(Frozen):
    """A pull request with the commit of its head. `git_ref` is where the repository itself has that commit."""

    about: PullRequest
    commit: str
    git_ref: str
    author: ForgeAccount | None = None


class ForgeRepository(Protocol):
    """A repository at a forge. Every call has a deadline.

    Calls raise PistageError, whose text has no credential: `unavailable` if a later try may succeed, among them
    RateLimitedError; another code if somebody must change something first.
    """

    @property
    def url(self) -> str:
        """Its page."""

    def commit_url(self, commit: str) -> str:
        """The page of a commit."""

    async def fetch_pull_requests(self) -> Sequence[OpenPullRequest]:
        """All that are open. PistageError `too_large` for more than `limits.PULL_REQUESTS_MAX`."""

    async def fetch_id(self) -> str:
        """The id of the repository at its path. It outlasts a change of the path, and no other repository gets it."""

    async def fetch_pushes(self, pages: int) -> Sequence[Push]:
        """The pushes and deletions on the newest pages of its history, which may lag behind Git by seconds."""

    async def fetch_merges(self) -> Sequence[Push]:
        """Who opened and who merged the pull requests that were merged last."""

    async def post_status(self, status: CommitStatus) -> None:
        """Set a status. To post it again is no error."""

    async def fetch_git_login(self) -> tuple[str, str]:
        """User and password for Git, with the least rights that can be had. They last half an hour at least."""

    # --- for setting it up ---------------------------------------------------------------------------------------

    @property
    def delivery_hint(self) -> str:
        """What to see to at this kind of forge if deliveries do not arrive."""

    async def fetch_access(self) -> ForgeAccess:
        """PistageError `not_found` if there is no such repository, or the credentials cannot see it."""

    async def fetch_hooks(self) -> Mapping[str, str]:
        """The URLs of all its hooks, by their ids."""

    async def add_hook(self, url: str, secret: str) -> str:
        """Add a hook for the events that can move a head, and return its id."""

    async def remove_hook(self, hook_id: str) -> None:
        """To remove it again is no error."""

    async def send_test(self, hook_id: str) -> None:
        """Have the forge send a delivery, now or soon."""


class ForgeApi(Protocol):
    """A forge with its credentials. Calls raise as those of `ForgeRepository` do."""

    async def check(self) -> None:
        """PistageError unless this is such a forge, and it takes the credentials."""

    def repository(self, path: str) -> ForgeRepository:
        """The repository at a path such as `shop/prices`; nothing is asked."""

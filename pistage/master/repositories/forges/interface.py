"""What the masters need of a repository at a forge. Commits and files are read with Git, not through this."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.statuses import CommitStatus
from pistage.errors import Code, PistageError


class RateLimitedError(PistageError):
    """The forge takes no requests for `wait_s`."""

    def __init__(self, message: str, wait_s: float) -> None:
        super().__init__(Code.UNAVAILABLE, message)
        self.wait_s = wait_s


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenPullRequest:
    """A pull request with the commit of its head. `git_ref` is where the repository itself has that commit."""

    about: PullRequest
    commit: str
    git_ref: str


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

    async def post_status(self, status: CommitStatus) -> None:
        """Set a status. To post it again is no error."""

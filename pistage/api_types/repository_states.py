"""Answers about how repositories fare."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from pistage.api_types.runs import RunGit, RunHead, ShownPullRequest
from pistage.api_types.secrets import SuspendedBinding


class BranchBadge(TypedDict, total=False):
    """Where the image of a branch's state is. It needs no login."""

    path: str
    url: NotRequired[str]  # if the masters have a `public_url`


class RepositoryPipeline(TypedDict, total=False):
    """A pipeline file of a commit."""

    name: str  # as its runs have it
    file: str
    is_manual: bool  # also if its `on` cannot be read: a start then tells why
    definition: str
    schema: dict[str, Any]  # the JSON Schema of its inputs; empty if it has none
    problem: str  # why its inputs cannot be read


class RepositoryPipelines(TypedDict, total=False):
    """The pipelines of a commit, with the facts that a manual run of them would have."""

    git: RunGit
    is_untrusted: bool
    items: list[RepositoryPipeline]


class RepositoryHead(TypedDict, total=False):
    """A branch, a tag or an open pull request."""

    ref: str
    kind: str  # branch, tag or pull_request
    name: str  # of a pull request, its number
    commit: str
    moved_at: str
    pull_request: ShownPullRequest | None
    state: str | None  # of its runs together; None without any, or if their success proves nothing about `commit`
    summary: str  # the state in words, or why there is none
    runs: list[RunHead]  # the newest of each file
    badge: BranchBadge | None


class UnpostedStatus(TypedDict, total=False):
    """The status of a head's commit that the forge has not taken."""

    commit: str
    context: str
    run: str
    problem: str  # of the last try
    is_given_up: bool


class RepositoryState(TypedDict, total=False):
    """A repository, and one of its branches."""

    name: str
    url: str  # for Git
    page_url: str  # at its forge; "" without one, as is `forge`
    forge: str
    poll_s: float | None
    forks: str
    untrusted_branches: list[str]  # patterns; a strict project adds those of Dependabot and Renovate
    untrusted_authors: list[str]  # logins at the forge; the same
    owner: str
    stopped: str  # why it does not act for its owner, and what takes it over; else ""
    created_at: str
    default_branch: str
    was_read: bool  # ever
    problem: str  # why it could not be read at the last try
    forge_id: str  # by which its forge knows it; "" until that has told
    suspended: list[SuspendedBinding]
    unposted: list[UnpostedStatus]  # the newest five
    head: RepositoryHead | None


class RepositoryDelivery(TypedDict, total=False):
    """A move of a head, or a delivery of the forge that moved none."""

    number: int
    at: str
    cause: str  # how the masters came to look
    ref: str  # "" if no head has moved
    kind: str | None
    name: str
    commit: str  # "" if the head is gone
    runs: list[RunHead]
    reason: str  # why files made no run

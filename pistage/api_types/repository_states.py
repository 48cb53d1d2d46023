"""API response types for the status of repositories: their refs, pipeline files and deliveries."""

from typing import Any, NotRequired, TypedDict

from pistage.api_types.forges import SetupProblem
from pistage.api_types.runs import RunGit, RunHead, ShownPullRequest
from pistage.api_types.secrets import SuspendedBinding, SuspendedBranch
from pistage.api_types.stops import OwnedStop


class BranchBadge(TypedDict, total=False):
    """The location of a branch's status badge image, which requires no login."""

    path: str
    url: NotRequired[str]  # present if `public_url` is set


class RepositoryPipeline(TypedDict, total=False):
    """A pipeline file in a commit of a repository."""

    name: str  # the name that its runs get
    file: str
    # The pipeline can be started manually; also true if its `on` key is invalid, so that starting it reports the error.
    is_manual: bool
    definition: str  # the file's text, with passwords masked
    schema: dict[str, Any]  # JSON Schema of the inputs; empty if there are none
    problem: str  # why the inputs could not be read


class RepositoryPipelines(TypedDict, total=False):
    """The pipelines in one commit of a repository.

    `git` has the repository, ref, commit and event that a manually started run of these pipelines would get.
    """

    git: RunGit
    is_untrusted: bool
    items: list[RepositoryPipeline]


class RepositoryHead(TypedDict, total=False):
    """A branch, tag or open pull request (a "head"), with its latest commit and the state of its runs."""

    ref: str
    kind: str  # branch, tag or pull_request
    name: str  # for a pull request, its number
    commit: str
    moved_at: str
    pull_request: ShownPullRequest | None
    # Combined state of the runs. None if there are no runs, or if they succeeded but did not fully check `commit`, for
    # example because a run was debugged.
    state: str | None
    summary: str  # human-readable state, or why there is none
    runs: list[RunHead]  # the newest run of each pipeline file
    badge: BranchBadge | None


class UnpostedStatus(TypedDict, total=False):
    """A commit status for a ref's latest commit that the Git provider has not accepted."""

    commit: str
    context: str
    run: str
    problem: str  # the error from the last attempt to post it
    is_given_up: bool


class UnpostedComment(TypedDict, total=False):
    """A comment on a pull request that the Git provider has not accepted."""

    pull_request: int
    commit: str
    problem: str  # the error from the last attempt to post it
    is_given_up: bool


class RepositoryState(TypedDict, total=False):
    """The settings and status of a repository, with the state of one of its branches."""

    name: str
    url: str  # the Git clone URL
    page_url: str  # web page at the Git provider; this and `forge` are "" without a provider
    forge: str
    path: str  # at the Git provider
    poll_s: float | None  # how often it is polled at present; None if the masters rely on its webhook
    # The webhook's state, or None if the repository is meant to be polled: `unconfirmed` until a delivery arrives, then
    # `confirmed`; `missed` if a poll found a push that was not delivered; `due` if the webhook must be created again.
    webhook: str | None
    forks: str  # what to do with pull requests from forks: approve, run or ignore
    # Patterns of the branches whose runs are untrusted; a strict project adds the branches of Dependabot and Renovate.
    untrusted_branches: list[str]
    # Git provider logins whose runs are untrusted; a strict project adds Dependabot and Renovate.
    untrusted_authors: list[str]
    # A run can get a token for the Git provider's API. These three fields limit its write access.
    token_write: list[str]  # the permissions that may have write access, such as `contents`
    token_branches: list[str]  # patterns of the branches whose runs may get write access
    token_tags: list[str]  # patterns of the tags whose runs may get write access
    reuse_merged: bool  # runs of the default branch may reuse task results of merged pull requests
    # An approval normally needs two approvers if it is unknown who started the run. If this is true, one approver is
    # enough, except in a strict project.
    waive_second_approval: bool
    comments: bool  # each pull request gets one comment with its results
    owner: str
    # Why the repository is stopped (its owner lost access), and how to take it over; "" if it is not stopped.
    stopped: str
    stop: OwnedStop | None  # set if it has stopped, or will stop when its owner's role lapses
    created_at: str
    default_branch: str
    has_pipelines: bool  # False also while the default branch has not been read
    was_read: bool  # the repository was read successfully at least once
    problem: str  # why the last attempt to read it failed
    problems: list[SetupProblem]  # problems with its webhook, or with the connection to its Git provider
    warnings: list[str]  # `problems`, written as sentences
    forge_id: str  # the repository's id at the Git provider; "" until the provider reports it
    suspended: list[SuspendedBinding]  # its permissions to use secrets that an admin must grant again
    suspended_branches: list[SuspendedBranch]  # branches that are not trusted, because their names may have been reused
    unposted: list[UnpostedStatus]  # the five newest commit statuses that the Git provider has not accepted
    unposted_comments: list[UnpostedComment]  # the same for comments on pull requests
    head: RepositoryHead | None


class RepositoryDelivery(TypedDict, total=False):
    """An entry in a repository's event history: a ref update, or a webhook delivery that changed no ref."""

    number: int
    at: str
    cause: str  # what made the masters check the repository
    ref: str  # "" if no ref changed
    kind: str | None
    name: str
    commit: str  # "" if the ref was deleted
    runs: list[RunHead]
    reason: str  # why pipeline files did not start a run

"""The Git context of a run (repository, ref, commit and event), and the checkout settings of its tasks.

A working tree is a Git directory on a user's machine. A local run runs it there, and a remote run uploads it to a
cluster.

`Since(N)` marks a field that masters understand only from command version N. `Since(N, predicate)` says the same of
the values for which the predicate is true.
"""

from __future__ import annotations

import re
from enum import StrEnum
from pathlib import PurePath
from typing import Annotated, Final

from pistage.core.field_versions import Rule, Since
from pistage.value import Frozen, asdict, replace

BRANCHES: Final = "refs/heads/"
TAGS: Final = "refs/tags/"
#: The name prefix of the hidden artifacts that hold checkouts for rollbacks. Users' artifact names have no dot.
STORED_CHECKOUT: Final = ".checkout"
#: The name of the hidden artifact that holds the uploaded working tree of a remote run.
UPLOADED_TREE: Final = ".tree"
#: Precedes the name of the repository's pipeline in the name of a remote run.
REMOTE_PREFIX: Final = "remote/"
#: The ref prefix that Pistage uses for pull requests, regardless of the Git provider's own naming.
PULL_REQUESTS: Final = "refs/pull/"


class GitEvent(StrEnum):
    """The event that triggered a run for a commit."""

    PUSH = "push"
    TAG = "tag"
    PULL_REQUEST = "pull_request"
    PULL_REQUEST_CLOSED = "pull_request_closed"  # merged or not; the commit is that of the default branch
    SCHEDULE = "schedule"
    LOCAL = "local"  # a run of a local working tree
    MANUAL = "manual"  # started by a user on a branch or tag


def _is_manual(event: GitEvent) -> bool:
    return event is GitEvent.MANUAL


def _is_closing(event: GitEvent) -> bool:
    return event is GitEvent.PULL_REQUEST_CLOSED


class PullRequest(Frozen):
    """A pull request that merges `branch` into `base`.

    `is_fork` is true unless the source branch is known to be in the same repository.
    """

    number: int
    branch: str
    base: str
    is_fork: bool = True
    title: str = ""
    author: str = ""  # login name at the Git provider
    url: str = ""
    is_merged: Annotated[bool, Since(6)] = False
    is_draft: Annotated[bool, Since(7)] = False
    labels: Annotated[tuple[str, ...], Since(7)] = ()  # sorted
    base_commit: Annotated[str, Since(7)] = ""  # the merge base of a run's commit and `base`; "" if unknown

    @property
    def ref(self) -> str:
        return f"{PULL_REQUESTS}{self.number}"

    def with_edits_of(self, other: PullRequest) -> PullRequest:
        """Return a copy with the title, draft state and labels of `other`. Trust depends on none of them."""
        return replace(self, title=other.title, is_draft=other.is_draft, labels=other.labels)


class SimulatedEvent(Frozen):
    """What the templates and variables of a local run see instead of the event `local`. It grants no permission."""

    event: GitEvent
    branch: str = ""
    tag: str = ""
    pull_request: PullRequest | None = None
    default_branch: str = ""
    repository: str = ""
    sender: str = ""
    url: str = ""
    queue_branch: str = ""

    @staticmethod
    def of(event: GitEvent, name: str, tree: GitFacts) -> SimulatedEvent:
        """Build the simulated `event` for a run of the working tree `tree`.

        `name` is the tag for a tag event, the base branch for a pull request, and otherwise the branch. If it is empty,
        a pull request targets the default branch, and an event of a branch uses the tree's current branch.
        """
        # The repository is named after the directory: "My App" gives "local/my-app".
        words = re.findall("[a-z0-9]+", PurePath(tree.directory).name.lower())
        repository = "local/" + ("-".join(words) or "tree")
        known = SimulatedEvent(event=event, default_branch=tree.default_branch, repository=repository)
        if event is GitEvent.TAG:
            return replace(known, tag=name)
        if event not in {GitEvent.PULL_REQUEST, GitEvent.PULL_REQUEST_CLOSED}:
            return replace(known, branch=name or tree.branch)
        branch = tree.branch or "HEAD"
        title = tree.message.partition("\n")[0]
        about = PullRequest(number=1, branch=branch, base=name or tree.default_branch, is_fork=False, title=title)
        return replace(known, pull_request=replace(about, base_commit=tree.commit))

    def __str__(self) -> str:
        base = self.pull_request.base if self.pull_request else ""
        name = self.branch or self.tag or base
        return f"{self.event}:{name}".removesuffix(":")


class RemoteTree(Frozen):
    """A working tree that a user has uploaded to run it on a cluster, and the repository that it is a clone of."""

    repository: str  # the name in the project when the run was submitted
    repository_id: str
    user: str
    bundle: str  # the digest of the uploaded files; "" in a plan that is only shown
    # The merge base of the tree and `GitFacts.base_branch` in the repository; "" if it is unknown.
    base_commit: Annotated[str, Since(9)] = ""


class GitFacts(Frozen):
    """The Git context of a run: its repository, ref, commit and event.

    The masters determine it; neither the pipeline file nor the submitter can set it. A pull request run has no
    `branch`, because anyone may open a pull request from a branch that they cannot push to. A push to a branch with an
    open pull request has both `branch` and `pull_request`.
    """

    repository: str  # the name in the project; "" for a working tree
    event: Annotated[GitEvent, Since(5, _is_manual), Since(6, _is_closing)]
    commit: str
    branch: str = ""
    tag: str = ""
    pull_request: PullRequest | None = None
    default_branch: str = ""
    message: str = ""
    author: str = ""  # the author name in the commit, which is not verified
    sender: str = ""  # the actor: the login of the user who pushed or started the run, if known; see `actor_queries`
    file: str = ""  # the pipeline file, such as `.pistage/ci.yaml`
    url: str = ""  # the repository's web page; "" without a Git provider
    commit_url: str = ""
    directory: str = ""  # the root of a working tree; "" for a remote run
    # The name of the working tree on its machine. The names of the tree's runs start with it.
    tree: Annotated[str, Since(5)] = ""
    # The merge queue branch, if the run tests a merge from that queue and not the pull request's own commit.
    queue_branch: Annotated[str, Since(5)] = ""
    # The repository's settings mark this branch or author as untrusted.
    is_marked_untrusted: Annotated[bool, Since(5)] = False
    simulated: Annotated[SimulatedEvent | None, Since(7)] = None  # only for a working tree
    remote: Annotated[RemoteTree | None, Since(8)] = None  # only for a working tree that runs on another machine
    # Only for a working tree: HEAD after `git add -A && git commit`, which its tasks get instead of `commit`. In a plan
    # of 0.7.0 it is "", and the edits are only staged.
    tree_commit: Annotated[str, Since(9)] = ""

    @property
    def as_seen(self) -> GitFacts:
        """Return the context for templates and variables, with the simulated event if there is one."""
        seen = self if self.simulated is None else replace(self, **asdict(self.simulated))
        if self.tree_commit:
            seen = replace(seen, commit=self.tree_commit)
        if self.remote is None:
            return seen
        # A remote run sees its real repository and default branch, even with a simulated event.
        return replace(seen, repository=self.remote.repository, default_branch=self.default_branch)

    @property
    def base_branch(self) -> str:
        """Return the branch that a working tree is compared with: its simulated pull request's, or the default one."""
        pull_request = self.as_seen.pull_request
        return self.default_branch if pull_request is None else pull_request.base

    @property
    def ref(self) -> str:
        """Return the full ref of the run: a branch, a tag or a pull request."""
        if self.is_of_pull_request and self.pull_request is not None:
            return BRANCHES + self.queue_branch if self.queue_branch else self.pull_request.ref
        return (TAGS + self.tag) if self.is_of_tag else (BRANCHES + self.branch)

    @property
    def is_of_pull_request(self) -> bool:
        return self.event in {GitEvent.PULL_REQUEST, GitEvent.PULL_REQUEST_CLOSED}

    @property
    def is_of_tag(self) -> bool:
        return self.event is GitEvent.TAG or (self.event is GitEvent.MANUAL and bool(self.tag))

    @property
    def is_of_fork(self) -> bool:
        return self.pull_request is not None and self.pull_request.is_fork

    @property
    def is_untrusted(self) -> bool:
        return self.is_of_fork or self.is_marked_untrusted or self.remote is not None


class Checkout(Frozen):
    """The settings for checking out the run's commit into a task's workspace. A `depth` of 0 fetches all history."""

    depth: int = 1
    has_submodules: bool = False
    has_lfs: bool = False
    # HEAD is the `tree_commit` of a remote run. An older agent would name another commit in the steps' variables.
    has_tree_commit: Rule = False

    @property
    def artifact_name(self) -> str:
        """Return the name under which a checkout with these settings is stored for rollbacks."""
        submodules = "-submodules" if self.has_submodules else ""
        lfs = "-lfs" if self.has_lfs else ""
        return f"{STORED_CHECKOUT}-{self.depth}{submodules}{lfs}"

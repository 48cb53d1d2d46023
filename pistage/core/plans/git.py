"""What a plan says of the commit that it was made from, and of the checkout that its tasks begin in."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from pistage.core.field_versions import Since
from pistage.value import Frozen

BRANCHES: Final = "refs/heads/"
TAGS: Final = "refs/tags/"
#: Pull requests have these names here, whatever their forge calls them.
PULL_REQUESTS: Final = "refs/pull/"


class GitEvent(StrEnum):
    """Why the files of a commit are run."""

    PUSH = "push"
    TAG = "tag"
    PULL_REQUEST = "pull_request"
    SCHEDULE = "schedule"
    LOCAL = "local"  # of a working tree
    MANUAL = "manual"  # a person has started it, at a branch or a tag


def _is_manual(event: GitEvent) -> bool:
    return event is GitEvent.MANUAL


class PullRequest(Frozen):
    """A request to merge `branch` into `base`. It `is_fork` unless its head is known to be in the same repository."""

    number: int
    branch: str
    base: str
    is_fork: bool = True
    title: str = ""
    author: str = ""  # the login at the forge
    url: str = ""

    @property
    def ref(self) -> str:
        return f"{PULL_REQUESTS}{self.number}"


class GitFacts(Frozen):
    """Where a run comes from. The masters find that out; no definition and no submitter sets it.

    A pull request has no `branch`: anybody may open one from a branch that they cannot push to.
    A push to a branch with an open pull request has that, too.
    """

    repository: str  # its name in the project; "" for a working tree
    event: Annotated[GitEvent, Since(5, _is_manual)]
    commit: str
    branch: str = ""
    tag: str = ""
    pull_request: PullRequest | None = None
    default_branch: str = ""
    message: str = ""
    author: str = ""  # the name in the commit, which its maker chose
    sender: str = ""  # the login of who pushed, if the forge told it
    file: str = ""  # the definition, such as `.pistage/ci.yaml`
    url: str = ""  # the page of the repository; "" without a forge
    commit_url: str = ""
    directory: str = ""  # the top of a working tree
    tree: Annotated[str, Since(5)] = ""  # the name of that tree on its machine, with which those of its runs begin
    queue_branch: Annotated[str, Since(5)] = (
        ""  # if the commit is not the head of its pull request, but its merge in a merge queue
    )
    is_marked_untrusted: Annotated[bool, Since(5)] = (
        False  # the repository's settings distrust its branch or its author
    )

    @property
    def ref(self) -> str:
        """The head that the run is of: a branch, a tag or a pull request."""
        if self.event is GitEvent.PULL_REQUEST and self.pull_request is not None:
            return BRANCHES + self.queue_branch if self.queue_branch else self.pull_request.ref
        return TAGS + self.tag if self.is_of_tag else BRANCHES + self.branch

    @property
    def is_of_tag(self) -> bool:
        return self.event is GitEvent.TAG or (self.event is GitEvent.MANUAL and bool(self.tag))

    @property
    def is_of_fork(self) -> bool:
        return self.pull_request is not None and self.pull_request.is_fork

    @property
    def is_untrusted(self) -> bool:
        return self.is_of_fork or self.is_marked_untrusted


class Checkout(Frozen):
    """The workspace of a task begins with the files of the run's commit, and `depth` commits; 0 is all of them."""

    depth: int = 1
    has_submodules: bool = False
    has_lfs: bool = False

"""Recognizes the branches of GitHub's merge queue.

Each such branch holds one pull request, merged onto its base and onto the entries ahead of it in the queue.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from typing import Final

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.comparison import ObservedHead
from pistage.value import replace

# The name ends with the commit that the pull request was merged onto.
_ENTRY: Final = re.compile(r"refs/heads/gh-readonly-queue/(?P<base>.+)/pr-(?P<number>[0-9]{1,9})-[0-9a-f]+")


def queued_in(ref: str, pull_requests: Mapping[int, PullRequest]) -> PullRequest | None:
    """Return the pull request that a branch of GitHub's merge queue tests, or None if `ref` is another ref.

    A pull request that is missing from `pull_requests` is assumed to come from a fork.
    """
    if (found := _ENTRY.fullmatch(ref)) is None:
        return None
    number = int(found["number"])
    about = pull_requests.get(number) or PullRequest(number=number, branch="", base="")
    return replace(about, base=found["base"], is_draft=False)  # GitHub queues no draft, but its list may lag


def has_code_of_fork(
    added: Set[str], seen: Mapping[str, ObservedHead], pull_requests: Mapping[int, PullRequest]
) -> bool:
    """Return whether a branch of GitHub's merge queue may contain code from a fork.

    `added` holds the commits that the branch has on top of its base branch, and `seen` holds the repository's current
    refs. The result is true if any of these commits belongs to a queued pull request from a fork. The result is also
    true if the branch builds on a pull request that has since left the queue, because its origin is unknown.
    """
    entries = {}  # the pull request of each queue branch whose latest commit is in `added`, by ref
    for ref, head in seen.items():
        pull_request = queued_in(ref, pull_requests) if head.commit in added else None
        if pull_request is not None:
            entries[ref] = pull_request
    unknown_commits = added - {seen[ref].commit for ref in entries}
    has_fork = any(one.is_fork for one in entries.values())
    builds_on_unknown = any(_merged_onto(ref) in unknown_commits for ref in entries)
    return has_fork or builds_on_unknown


def _merged_onto(ref: str) -> str:
    """Return the commit that ends the name of a merge queue branch."""
    return ref.rpartition("-")[2]

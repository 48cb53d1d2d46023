"""The branches of GitHub's merge queue. Each has a pull request merged onto its base and onto those ahead of it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from typing import Final

from pistage.core.plans.git import PullRequest
from pistage.core.repositories.comparison import SeenHead
from pistage.value import replace

# It ends in the commit that the pull request was put onto.
_ENTRY: Final = re.compile(r"refs/heads/gh-readonly-queue/(?P<base>.+)/pr-(?P<number>[0-9]{1,9})-[0-9a-f]+")


def queued_in(ref: str, pull_requests: Mapping[int, PullRequest]) -> PullRequest | None:
    """The pull request in a branch of the queue; None for another ref. One that is not known counts as a fork's."""
    if (found := _ENTRY.fullmatch(ref)) is None:
        return None
    number = int(found["number"])
    return replace(pull_requests.get(number) or PullRequest(number=number, branch="", base=""), base=found["base"])


def has_code_of_fork(added: Set[str], seen: Mapping[str, SeenHead], pull_requests: Mapping[int, PullRequest]) -> bool:
    """Whether a fork's code may be among the commits that a branch of the queue has `added` to its base.

    That is so if an entry among them is a fork's, or was put onto one that has left the queue and is no longer known.
    """
    entries = {ref: about for ref in seen if seen[ref].commit in added and (about := queued_in(ref, pull_requests))}
    known = {seen[ref].commit for ref in entries}
    return any(about.is_fork or ref.rpartition("-")[2] in added - known for ref, about in entries.items())

"""The branches of GitHub's merge queue. Each has a pull request merged onto its base and onto those ahead of it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from dataclasses import replace
from typing import Final

from pistage.core.plans.git import PULL_REQUESTS, PullRequest
from pistage.core.repositories.comparison import SeenHead

_ENTRY: Final = re.compile(r"refs/heads/gh-readonly-queue/(?P<base>.+)/pr-(?P<number>[0-9]{1,9})-(?P<onto>[0-9a-f]+)")


def queued_in(ref: str, seen: Mapping[str, SeenHead]) -> PullRequest | None:
    """The pull request in a branch of the queue; None for another ref. One that is not known counts as a fork's."""
    if (found := _ENTRY.fullmatch(ref)) is None:
        return None
    number = int(found["number"])
    head = seen.get(f"{PULL_REQUESTS}{number}")
    about = head and head.pull_request
    return replace(about or PullRequest(number=number, branch="", base=""), base=found["base"])


def has_code_of_fork(ref: str, added: Set[str], seen: Mapping[str, SeenHead]) -> bool:
    """Whether a fork's code may be among the commits that a branch of the queue has `added` to its base.

    That is so behind a fork's pull request, and behind one that has left the queue and cannot be asked for any more.
    """
    abouts = ((head.commit, head.pull_request or queued_in(other, seen)) for other, head in seen.items())
    known = [(commit, about.is_fork) for commit, about in abouts if about is not None and commit in added]
    found = _ENTRY.fullmatch(ref)
    is_behind_unknown = found is not None and found["onto"] in added - {commit for commit, _ in known}
    return is_behind_unknown or any(is_fork for _, is_fork in known)

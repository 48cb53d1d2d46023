"""The move of a head, with the runs that it makes."""

from __future__ import annotations

from dataclasses import dataclass

from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import Plan


@dataclass(frozen=True, slots=True, kw_only=True)
class FileRun:
    """A run of one file of a commit. Its plan has the facts."""

    run_id: str
    plan: Plan
    source: str


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadMove:
    """A branch, tag or pull request has moved from one commit to another; "" is one that is not there.

    `reason` says why files made no run. `files` are the pipelines of the new commit, if they were read.
    """

    ref: str
    before: str
    after: str
    pull_request: PullRequest | None = None
    files: tuple[str, ...] | None = None
    runs: tuple[FileRun, ...] = ()
    reason: str = ""

"""The move of a head, with the runs that it makes."""

from __future__ import annotations

from dataclasses import dataclass

from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import Plan


@dataclass(frozen=True, slots=True, kw_only=True)
class FileRun:
    """A run of one file of a commit. Its plan has the facts."""

    run_id: str
    plan: Plan
    source: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FileSkip:
    """A file that needs no run: its `on` does not match the head, or with a `fingerprint`, it has passed already."""

    file: str
    fingerprint: Fingerprint | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HeadMove:
    """A branch, tag or pull request has moved from one commit to another; "" is one that is not there.

    A pull request that gets another base moves, too. `reason` says why files made no run. `files` are the pipelines of
    the new commit, if they were read; `skips` are those of them that need no run, if that is known.
    """

    ref: str
    before: str
    after: str
    pull_request: PullRequest | None = None
    files: tuple[str, ...] | None = None
    runs: tuple[FileRun, ...] = ()
    reason: str = ""
    skips: tuple[FileSkip, ...] | None = None

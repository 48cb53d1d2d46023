"""The move of a head, with the runs that it makes."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import Plan
from pistage.value import Frozen


class FileRun(Frozen):
    """A run of one file of a commit. Its plan has the facts."""

    run_id: str
    plan: Plan
    source: str


class FileSkip(Frozen):
    """A file that needs no run: its `on` does not match the head, or with a `fingerprint`, it has passed already."""

    file: str
    fingerprint: Fingerprint | None = None


class HeadMove(Frozen):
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
    skips: Annotated[tuple[FileSkip, ...] | None, Since(5)] = None

"""The update of a branch, tag or pull request, with the runs that it starts."""

from __future__ import annotations

from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import PullRequest
from pistage.core.plans.plan import Plan
from pistage.value import Frozen


class FileRun(Frozen):
    """A planned run that is to be created for one pipeline file of a new commit.

    The repository, ref and commit are recorded in `plan`.
    """

    run_id: str
    plan: Plan
    source: str


class FileSkip(Frozen):
    """A record that a commit needs no run of the pipeline file `file`.

    There are two possible reasons. If `fingerprint` is set, the pipeline has already passed with the same inputs, and
    `fingerprint` is the digest of those inputs. Otherwise the file's trigger filter (`on`) does not match the ref.
    """

    file: str
    fingerprint: Fingerprint | None = None


class HeadMove(Frozen):
    """An update of a branch, tag or pull request, together with the runs that the update starts.

    The ref moved from the commit `before` to the commit `after`, where "" means that the ref does not exist. Changing
    the base branch of a pull request also counts as an update.

    `files` lists the pipeline files of the new commit, or is None if they were not read. `skips` lists the pipeline
    files that need no run, or is None if that is unknown. `reason` explains why pipeline files started no run.

    `commits` lists the other commits that the update added to a branch, besides `after`. `has_more_commits` is true if
    that list may be incomplete.

    `edited_from` is set if the ref stays at its commit, and only the title, draft state or labels of a pull request
    have changed. It is that pull request as it was last processed. Pipeline files without a run keep their results.
    """

    ref: str
    before: str
    after: str
    pull_request: PullRequest | None = None
    files: tuple[str, ...] | None = None
    runs: tuple[FileRun, ...] = ()
    reason: str = ""
    skips: Annotated[tuple[FileSkip, ...] | None, Since(5)] = None
    commits: Annotated[tuple[str, ...], Since(6)] = ()
    has_more_commits: Annotated[bool, Since(6)] = False
    edited_from: Annotated[PullRequest | None, Since(7)] = None

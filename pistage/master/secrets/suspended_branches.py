"""Denies secrets, identity tokens and environments to runs of a suspended branch or repository.

A branch is suspended when its name can no longer be trusted: it was deleted, lost its protection, or moved to a commit
for which Pistage has recorded no push. Such a move is "explained" if the Git provider reports its push later. For
example, if `deploy` is deleted, anyone who can push could create a new `deploy` and get the secrets that are bound to
that name.

`blocking_suspensions` returns only the suspensions that affect a run. A commit that is known to belong to the original
branch normally keeps its rights. But it gets no secrets after a deletion, and nothing while the protection is lost.

An admin lifts a suspension by "renewing" it. That helps only newer commits, so a renewed suspension can still block an
older one. The row of a suspension has these columns:

- `branch`: the branch's name, or "" if the whole repository is suspended.
- `at` and `renewed_at`: when the suspension began, and when it was renewed (NULL until then).
- `is_move`: the Git provider has yet to explain a move of the branch, or to confirm that it is still protected.
- `lacks_protection`: the branch is not known to be protected any more.
- `is_named`: the branch was the default branch, or an access rule named it exactly instead of by a wildcard.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.machine.repositories.rows import RepositoryStanding
from pistage.core.repositories.ref_rules import is_among, ref_text
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import suspension_queries
from pistage.remedies import RemedyCode

#: How long tasks wait for the Git provider to explain a move, before they fail.
MOVE_WAIT_MS: Final = 2 * limits.PUSHER_WAIT_MS
_SUFFIX: Final = ":suspended"  # Git allows no colon in the name of a branch


async def refuse_if_suspended(
    snapshot: Snapshot, run: Row, what: str, branches: Sequence[str], *, secret: str = "", remedy: str = ""
) -> None:
    """Raise PistageError `forbidden` if `what` is suspended for a run, or `unavailable` if that may end by itself.

    `what` describes the secret, identity or environment for the error message. `branches` are the branch patterns of
    the access rule that grants it, such as `main` or `release/*`. If `what` is a secret, pass its name as `secret`,
    because secrets are blocked in more cases. `remedy` is a shell command that the hint suggests instead of
    `pistage repo renew`, unless the problem is the branch's protection.

    `run` has the columns `run_id`, `project`, `repository` (its name), `ref`, and the repository's `standing`.
    """
    for one in await suspension_queries.blocking_suspensions(snapshot, run["run_id"], secret):
        # A rule that is restricted to branches relies on their protection, even if it matches them by a wildcard.
        if one["lacks_protection"] and branches:
            raise _refusal(run, one, what)
        is_whole_repository = not one["branch"]
        if is_whole_repository or _is_granted_only_by_name(one["branch"], run["ref"], branches):
            raise _refusal(run, one, what, command=remedy, secret=secret)


async def branch_suffix(snapshot: Snapshot, run: Row) -> str:
    """Return what to append to a run's branch in an identity token, or "" if the branch is not suspended.

    Feature branches are often deleted and created again, so a suspension does not always deny the token. Instead, the
    token names the branch `feature/x:suspended`. That still matches `feature/*` in the trust policy of the service that
    checks the token, but not the exact name `feature/x`.

    If the suspension `is_named`, or the Git provider may still explain it, raise the errors of `refuse_if_suspended`.
    """
    suspensions = await suspension_queries.blocking_suspensions(snapshot, run["run_id"], "")  # "": no secret
    for one in suspensions:
        if one["is_named"] or _is_awaited(run, one):
            raise _refusal(run, one, f"the identity of {ref_text(run['ref'])} in {run['repository']}")
    return _SUFFIX if suspensions else ""


def _is_granted_only_by_name(branch: str, ref: str, patterns: Sequence[str]) -> bool:
    """Return whether a rule's `patterns` name `branch` exactly, and no other pattern matches the run's `ref`.

    Only then does a suspension matter. A wildcard such as `release/*` already grants access to anyone who creates a
    matching branch, so reusing an old name gains nothing.
    """
    other_patterns = [pattern for pattern in patterns if pattern != branch]
    return branch in patterns and not is_among(ref, branches=other_patterns, tags=())


def _is_awaited(run: Row, suspension: Row) -> bool:
    """Return whether tasks still wait for the Git provider to explain a move, or to confirm a protection."""
    if not suspension["is_move"] or suspension["renewed_at"] is not None:
        return False
    # There is no deadline while the Git provider has yet to confirm either that the URL still leads to the same
    # repository (its `standing`), or that the branch is protected.
    if run["standing"] == RepositoryStanding.UNCONFIRMED or suspension["lacks_protection"]:
        return True
    deadline_ms: int = suspension["at"] + MOVE_WAIT_MS
    return wire.now_ms() < deadline_ms


def _refusal(run: Row, suspension: Row, what: str, command: str = "", secret: str = "") -> PistageError:
    """Build the error for a suspension.

    Its hint suggests the shell `command`, which defaults to `pistage repo renew`. Its `remedy` gives the advice as a
    code with fields, one of which is the name of the `secret`.
    """
    why = displayed(suspension["reason"])
    if suspension["renewed_at"] is not None:
        reason = f"{what} was suspended, since {why}, and this commit is older than its renewal"
        return PistageError(Code.FORBIDDEN, reason, hint="push a new commit")
    if _is_awaited(run, suspension):
        return PistageError(Code.UNAVAILABLE, f"{what} is unconfirmed, since {why}", hint="its answers may lag")
    options = [] if run["project"] == DEFAULT_PROJECT else ["--project", run["project"]]
    if suspension["branch"]:
        options += ["--branch", suspension["branch"]]
    command = command or shlex.join(["pistage", "repo", "renew", run["repository"], *options])
    hint = f"an admin must check that it is protected, then renew it: {command}"
    if suspension["lacks_protection"]:
        hint = f"protect it again, or have an admin give its rights to whoever can push: {command}"
    remedy = RemedyCode.RENEW_SUSPENDED.of(repository=run["repository"], branch=suspension["branch"], secret=secret)
    return PistageError(Code.FORBIDDEN, f"{what} is suspended, since {why}", hint=hint, remedy=remedy)

"""Denies secrets, identity tokens and environments to runs of a suspended branch or repository.

A branch is suspended when its name can no longer be trusted: it was deleted, lost its protection, or moved to a commit
that no known push explains. An admin lifts a suspension by "renewing" it. A suspension whose `branch` is "" covers the
whole repository.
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

    `branches` are the patterns of the rule that grants it. `remedy` replaces the command that the hint suggests.
    """
    for one in await suspension_queries.blocking_suspensions(snapshot, run["run_id"], secret):
        if one["lacks_protection"] and branches:
            raise _refusal(run, one, what)
        # Otherwise, a branch's suspension matters only if the rule grants access by its exact name and by no other
        # pattern. A wildcard would also grant it to anyone who creates a matching branch.
        other_patterns = [pattern for pattern in branches if pattern != one["branch"]]
        is_whole_repository = not one["branch"]
        is_granted_only_by_name = one["branch"] in branches and not is_among(run["ref"], other_patterns, ())
        if is_whole_repository or is_granted_only_by_name:
            raise _refusal(run, one, what, remedy, secret)


async def branch_suffix(snapshot: Snapshot, run: Row) -> str:
    """Return what to append to a run's branch in an identity token, or "" if the branch is not suspended.

    Feature branches reuse names all the time. With the suffix, they still match the wildcards of a trust policy, but
    not an exact name. A branch whose exact name is known to be trusted gets the errors of `refuse_if_suspended`.
    """
    suspensions = await suspension_queries.blocking_suspensions(snapshot, run["run_id"], "")
    for one in suspensions:
        if one["is_named"] or _is_awaited(run, one):
            raise _refusal(run, one, f"the identity of {ref_text(run['ref'])} in {run['repository']}")
    return _SUFFIX if suspensions else ""


def _is_awaited(run: Row, suspension: Row) -> bool:
    """Return whether tasks still wait for the Git provider to explain a move, or to confirm a protection."""
    is_early = run["standing"] == RepositoryStanding.UNCONFIRMED or wire.now_ms() < suspension["at"] + MOVE_WAIT_MS
    is_open_move = suspension["is_move"] and suspension["renewed_at"] is None
    return bool(is_open_move and (is_early or suspension["lacks_protection"]))


def _refusal(run: Row, suspension: Row, what: str, command: str = "", secret: str = "") -> PistageError:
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

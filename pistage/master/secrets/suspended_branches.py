"""Denies secrets, identity tokens and environments to runs of a suspended branch or repository."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.repositories.ref_rules import is_among
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import suspension_queries

#: How long tasks wait for the Git provider to explain a move, before they fail.
MOVE_WAIT_MS: Final = 2 * limits.PUSHER_WAIT_MS


async def refuse_if_suspended(
    snapshot: Snapshot,
    run: Row,
    what: str,
    branches: Sequence[str] | None = None,
    *,
    secret: str = "",
    remedy: str = "",
) -> None:
    """Raise PistageError `forbidden` if `what` is suspended for a run, or `unavailable` if that may end by itself.

    `branches` are the patterns of the rule that grants it. Pass None for an identity token, which always names the
    branch. `remedy` replaces the command that the hint suggests.
    """
    for one in await suspension_queries.blocking_suspensions(snapshot, run["run_id"], secret):
        branch, why = one["branch"], displayed(one["reason"])
        if branch and branches is not None:
            others = [pattern for pattern in branches if pattern != branch]
            if branch not in branches or is_among(run["ref"], others, ()):
                continue  # the grant does not depend on the name of the suspended branch
        # A run may outlive its branch, as when a merge deletes it. Only a secret's own rule ends with the branch.
        if one["is_earlier"] and (one["is_move"] or not secret):
            continue
        if one["renewed_at"] is not None:
            reason = f"{what} was suspended, since {why}, and this commit is older than its renewal"
            raise PistageError(Code.FORBIDDEN, reason, hint="push a new commit")
        if one["is_move"] and wire.now_ms() < one["at"] + MOVE_WAIT_MS:
            raise PistageError(Code.UNAVAILABLE, f"{what} is unconfirmed, since {why}", hint="its history may lag")
        options = [] if run["project"] == DEFAULT_PROJECT else ["--project", run["project"]]
        options += ["--branch", branch] if branch else []
        command = remedy or shlex.join(["pistage", "repo", "renew", run["repository"], *options])
        hint = f"an admin must check that it is protected, then renew it: {command}"
        raise PistageError(Code.FORBIDDEN, f"{what} is suspended, since {why}", hint=hint)

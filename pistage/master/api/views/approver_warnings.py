"""Warnings about approvers that match no user. They are not errors, because the user may be added or log in later."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.api_types.common import Finding as FindingAnswer
from pistage.core.access import Role
from pistage.core.approvals import GROUP
from pistage.core.definition import Finding
from pistage.errors import closest_match
from pistage.master.planning.planner import finding_view
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries

#: The `path` of a warning about an approver in a pipeline file.
IN_PIPELINE: Final = "approve.by"


async def unknown_approvers(snapshot: Snapshot, project: str, by: Iterable[str], path: str) -> list[FindingAnswer]:
    """Return a warning for each user or group in `by` that matches no person with the runner role in `project`."""
    named = [one for one in dict.fromkeys(by) if not one.startswith("role:")]
    if not named:
        return []
    pool = await approval_queries.pool(snapshot, project, ())
    # A cluster without personal accounts approves tasks with the cluster token. The approvers in a pipeline file then
    # have no effect, so they need no warning.
    if path == IN_PIPELINE and not pool.has_people:
        return []
    people = [who for who in pool.users if who.is_person and who.has(Role.RUNNER)]
    known: set[str] = set()
    for who in people:
        known |= {who.name, *who.former_names}
        known |= {GROUP + name for name in who.groups}
    unknown = [one for one in named if one not in known]
    owners = await approval_queries.users_by_login(snapshot, (who.name for who in people)) if unknown else {}
    return [finding_view(_warning(one, known, owners.get(one.lower()), project, path)) for one in unknown]


def _warning(approver: str, known: set[str], owner: str | None, project: str, path: str) -> Finding:
    """Build the warning about one unknown approver.

    `approver` may be a login at a Git provider instead of a Pistage user name. `owner` is then the user whose linked
    account has that login. Otherwise `owner` is None.
    """
    if approver.startswith(GROUP):
        why = "no runner of the project is in that group"
        hint = "its members become known when they log in"
    else:
        why = "no person of that name is a runner of the project"
        hint = f"if the name is right: pistage member add {approver} --role runner --project {project}"
    near = closest_match(approver, known)
    message = f"unknown approver {approver!r}: {why}"
    if owner is not None:
        hint = f"did you mean {owner!r}, the user who is linked to the account {approver}?"
    elif near:
        hint = f"did you mean {near!r}?"
    return Finding(severity="warning", code="no-approver", message=message, hint=hint, path=path)

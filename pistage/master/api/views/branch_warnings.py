"""Warnings about a rule that gives rights to an unprotected branch."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from pistage.api_types.common import Finding as FindingAnswer
from pistage.core.definition import Finding
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import finding_view
from pistage.master.repositories.branch_protection import unprotected_branches
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries.repositories import repository_queries


async def branch_warnings(
    replica: Replica, watcher: Watcher | None, project: str, repositories: Sequence[str], branches: Sequence[str]
) -> list[FindingAnswer]:
    """Return a warning for each branch in a rule that its Git provider does not protect.

    A rule, such as an environment's deployment rule, gives a right to the runs of certain `branches` of certain
    `repositories`. Anyone who can push to an unprotected branch gets that right. The repositories are polled first, so
    that the result is current.
    """
    async with replica.reader.single() as snapshot:
        # A rule that names no branches needs no repository to be polled.
        named = [await repository_queries.named(snapshot, project, name) for name in repositories if branches]
    # Only a Git provider (`forge`) can tell which branches are protected.
    found = [one for one in named if one is not None and one.settings.forge]
    if watcher is not None:
        await asyncio.gather(*(watcher.refresh(one.id) for one in found))
    async with replica.reader.single() as snapshot:
        texts = [text for one in found for text in await unprotected_branches(snapshot, one, branches)]
    hint = "protect it against pushes and deletion"
    return [
        finding_view(Finding(severity="warning", code="unprotected-branch", message=text, hint=hint, path="branches"))
        for text in texts
    ]

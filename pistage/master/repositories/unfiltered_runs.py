"""Checks `paths` for stale patterns in runs that path filters never skip: tag runs, scheduled runs and manual runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from pistage.core.definition.planner.path_filters import filters_of
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Plan
from pistage.master.repositories.history import CommitHistory
from pistage.master.repositories.polling import PollContext
from pistage.master.repositories.stale_patterns import StalePatterns, load_files, with_failures
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.state.queries.repositories.result_queries import last_passes

_UNFILTERED: Final = (GitEvent.TAG, GitEvent.SCHEDULE, GitEvent.MANUAL)  # the `PathFilter` checks the other events


async def check_paths(parts: PollContext, project: str, plan: Plan, paths: Mapping[str, tuple[str, ...]]) -> Plan:
    """Check the `paths` of a tag run, scheduled run or manual run for stale patterns, which used to match files but no
    longer do.

    Returns the plan, changed so that each task with such a pattern fails.
    """
    git = plan.git
    if git is None or git.event not in _UNFILTERED:
        return plan
    async with parts.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.named(snapshot, project, git.repository)
        if repository is None:
            return plan
        passes = await last_passes(snapshot, repository.id, git, "paths")
    if not passes:  # no earlier success shows which patterns used to match
        return plan
    # The run of a tag is planned during a poll of the repository. That poll holds the lock of the repository's Git
    # mirror, so no fetch may be started here.
    history = CommitHistory(parts, repository, may_fetch=git.event is not GitEvent.TAG)
    files = await load_files(history.list_files(git.commit))
    filters = await asyncio.to_thread(filters_of, plan, paths)
    stale_patterns = StalePatterns(history.list_earlier_files, git, passes)
    return with_failures(plan, await stale_patterns.failures(files, filters))

"""Queries for the Git providers and notification channels that the leader cannot reach, or that reject its requests.

Each row has a project, the name of a destination and its latest error.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Final

from pistage.core import limits
from pistage.core.machine.failing_notices import IS_CURRENT
from pistage.master.state.database import Snapshot

_REPOSITORIES: Final = "SELECT project, name, problem FROM repository WHERE problem != '' ORDER BY project, name"
# A repository's error is that of its newest failing commit status, or else that of its newest failing comment.
# `is_final = 0` selects those that are still being retried. `fence` is a log index, which orders comments by age.
_STATUSES: Final = """
SELECT project, name, COALESCE((
    SELECT problem FROM commit_status INDEXED BY commit_status_open
    WHERE repository_id = repository.id AND is_final = 0 AND commit_status.problem != '' ORDER BY run_id DESC LIMIT 1
  ), (
    SELECT problem FROM pull_comment INDEXED BY pull_comment_open
    WHERE repository_id = repository.id AND is_final = 0 AND pull_comment.problem != '' ORDER BY fence DESC LIMIT 1
  )) AS latest
FROM repository WHERE latest IS NOT NULL ORDER BY project, name
"""
# `receiver` is the channel's name, or '' for a URL in a pipeline file. Such a URL is listed after the channels, under a
# name such as `notify[0] of PIPELINE`. `IS_CURRENT` reads the only parameter, a time: it keeps every channel, but only
# the URLs that have failed since then.
_NOTICES: Final = f"""
SELECT project, IIF(receiver = '', 'notify[' || notify || '] of ' || pipeline, receiver), reason FROM failing_notice
WHERE {IS_CURRENT} ORDER BY receiver = '', project, receiver, pipeline, notify
"""


async def unreadable_repositories(snapshot: Snapshot) -> list[Row]:
    return await snapshot.rows(_REPOSITORIES)


async def failing_statuses(snapshot: Snapshot) -> list[Row]:
    """Return the repositories with a commit status or comment that could not be posted and is still being retried."""
    return await snapshot.rows(_STATUSES)


async def failing_notices(snapshot: Snapshot, now_ms: int) -> list[Row]:
    """Return the channels, and then the `notify` URLs of pipelines, whose latest notification was not delivered."""
    return await snapshot.rows(_NOTICES, (now_ms - limits.NOTICE_AGE_MAX_MS,))


async def is_failing_channel(snapshot: Snapshot, project: str, name: str) -> bool:
    sql = "SELECT 1 FROM failing_notice WHERE project = ? AND receiver = ?"
    return await snapshot.row(sql, (project, name)) is not None

"""Queries for the statuses of commits that forges have yet to be told of."""

from __future__ import annotations

from dataclasses import dataclass
from sqlite3 import Row
from typing import Final

from pistage.core.model import State
from pistage.core.repositories.statuses import RunStanding
from pistage.master.state.database import Snapshot

_OPEN: Final = """
SELECT run.id, commit_id, context, posted, problem, git_ref, number, state, reason, started_at, finished_at, debugged,
  EXISTS (SELECT 1 FROM approval WHERE approval.run_id = run.id AND approval.state = 'waiting') AS is_asking
FROM commit_status INDEXED BY commit_status_open JOIN run ON run.id = run_id
WHERE commit_status.repository_id = ? AND is_final = 0 ORDER BY run_id
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenStatus:
    """A status whose run has not ended, or whose end is not posted. `posted` and `problem` are of the last tries."""

    run_id: str
    commit: str
    context: str
    ref: str
    posted: str
    problem: str
    run: RunStanding
    finished_at: int | None


async def open_statuses(snapshot: Snapshot, repository_id: str) -> list[OpenStatus]:
    """Those of a repository, the oldest run first."""
    return [_status_of(row) for row in await snapshot.rows(_OPEN, (repository_id,))]


def _status_of(row: Row) -> OpenStatus:
    started_at, finished_at = row["started_at"], row["finished_at"]
    run = RunStanding(
        number=row["number"],
        state=State(row["state"]),
        reason=row["reason"],
        seconds=round((finished_at - started_at) / 1000) if started_at and finished_at else None,
        waits_for_approval=bool(row["is_asking"]),
        is_debugged=row["debugged"] is not None,
    )
    return OpenStatus(
        run_id=row["id"],
        commit=row["commit_id"],
        context=row["context"],
        ref=row["git_ref"],
        posted=row["posted"],
        problem=row["problem"],
        run=run,
        finished_at=finished_at,
    )

"""Queries and SQL fragments for views that show the members of a call in place of the call.

A call is a task that runs another pipeline file. Its members are the tasks whose `call_of` is the call's position.
"""

from __future__ import annotations

from typing import Final

from pistage.core.machine.runs.calls import CALLERS
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.history_queries import reads_details

#: SQL condition on `task`: false for a call that only repeats the state of one of its members, or has a lost member.
HAS_OWN_STATE: Final = """(task.call_kind IS NULL OR NOT EXISTS (
  SELECT 1 FROM task AS member INDEXED BY task_member
  WHERE member.run_id = task.run_id AND member.call_of = task.position AND member.state IN (task.state, 'lost')))"""
#: SQL subquery: the positions in run ?1 that the query `{}` selects, and those of all tasks within the calls there.
WITH_MEMBERS: Final = """(WITH RECURSIVE inside (position) AS ({} UNION
  SELECT member.position FROM inside CROSS JOIN task AS member INDEXED BY task_member
  WHERE member.run_id = ?1 AND member.call_of = inside.position) SELECT position FROM inside)"""


@reads_details
async def callers_in(snapshot: Snapshot, run_id: str) -> dict[str, str]:
    """Map the name of each called task of a run to the name of its call."""
    return {row[0]: row[1] for row in await snapshot.rows(CALLERS, (run_id,))}

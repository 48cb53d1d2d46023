"""Queries for the Markdown summaries of a run's tasks."""

from __future__ import annotations

from itertools import accumulate
from typing import Final

from pistage.api_types.summaries import StepSummary
from pistage.core import limits
from pistage.core.machine.runs.matrix import ORIGINAL_TASK
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.call_queries import WITH_MEMBERS
from pistage.master.state.queries.history_queries import reads_details

# In these queries, ?1 is the run's id, ?2 the position after which the page starts, ?3 the name of the task `needed_by`
# or NULL, and ?4 the limit.

# The positions of the tasks that the task ?3 needs directly.
_NEEDED: Final = """
SELECT needed.position FROM task AS asking CROSS JOIN json_each(asking.needs) AS need
CROSS JOIN task AS needed ON (needed.run_id, needed.name) = (?1, need.value)
WHERE (asking.run_id, asking.name) = (?1, ?3)
"""
# The end of a SELECT for the summary of each task's last attempt.
# - `original` is the task that was executed. It is in an earlier run if `task` was carried over or reused.
# - If ?3 is set, only the tasks in `_NEEDED` count. `WITH_MEMBERS` adds the tasks that they call, and `leg_of` lets a
#   matrix job count if its matrix does.
_SUMMARIES: Final = f"""
FROM task CROSS JOIN task_summary AS summary ON (summary.run_id, summary.position) = {ORIGINAL_TASK}
CROSS JOIN task AS original ON (original.run_id, original.position) = (summary.run_id, summary.position)
WHERE task.run_id = ?1 AND task.position > ?2 AND original.attempt_id = summary.attempt_id
AND (?3 IS NULL OR COALESCE(task.leg_of, task.position) IN {WITH_MEMBERS.format(_NEEDED)})
ORDER BY task.position LIMIT ?4
"""
_SIZES: Final = f"SELECT task.position, summary.size {_SUMMARIES}"
_TEXTS: Final = f"SELECT task.name, task.kept_from, summary.markdown, summary.is_truncated {_SUMMARIES}"


async def run_summaries(snapshot: Snapshot, run_id: str) -> list[StepSummary]:
    """Return the first page of a run's summaries, which is more than fits into a pull request comment."""
    summaries, _ = await summary_page(snapshot, run_id)
    return summaries


@reads_details
async def summary_page(
    snapshot: Snapshot, run_id: str, *, after: int = -1, needed_by: str | None = None
) -> tuple[list[StepSummary], int | None]:
    """Return the summaries of the tasks after position `after`, and the `after` of the next page if there is one.

    Positions start at 0, so the default `after` gives the first page. If `needed_by` names a task, only the tasks that
    it needs directly are included, with the jobs of a matrix.
    """
    # Read the sizes first, to limit the page in bytes. One extra row shows whether there is another page.
    sizes = await snapshot.rows(_SIZES, (run_id, after, needed_by, limits.PAGE_DEFAULT + 1))
    totals = accumulate(row["size"] for row in sizes[: limits.PAGE_DEFAULT])
    count = sum(total <= limits.SUMMARY_PAGE_BYTES_MAX for total in totals)  # how many summaries fit into the page
    items = [
        StepSummary(task=name, markdown=markdown, is_truncated=bool(is_truncated), is_reused=kept_from is not None)
        for name, kept_from, markdown, is_truncated in await snapshot.rows(_TEXTS, (run_id, after, needed_by, count))
    ]
    next_after = sizes[count - 1]["position"] if count < len(sizes) else None
    return items, next_after

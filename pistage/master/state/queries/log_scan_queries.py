"""Queries that page through runs for the background work on their logs.

A page lists run ids, newest first. It comes with the position of the next page, which is "" after the last one.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from pistage.master.state.database import Snapshot
from pistage.master.state.timestamps import FOREVER

_SQLITE_INTEGER_MAX: Final = FOREVER - 1  # `FOREVER` is 2**63


async def retained_runs(snapshot: Snapshot, before: str, limit: int) -> tuple[list[str], str]:
    """Return a page of the runs that may have logs, with ids below `before` unless that is empty."""
    upper_bound = before or "~"  # "~" sorts after every id
    run_ids = [row[0] for row in await snapshot.rows(_RETAINED, (upper_bound, limit))]
    next_page = run_ids[-1] if len(run_ids) == limit else ""
    return run_ids, next_page


async def after_oldest(snapshot: Snapshot, count: int) -> str:
    """Return the id that follows the `count` oldest runs that may have logs, or "" if there is none."""
    return str(await snapshot.value(_AFTER_OLDEST, (count,)) or "")


async def dropped_runs(snapshot: Snapshot, before: str, limit: int) -> tuple[list[str], str]:
    """Return a page of the runs that were removed or whose logs were dropped, by the time of the deletion.

    The position `before` is "TIME RUN_ID" of the previous page's last run, or "" for the first page.
    """
    at, _, run_id = before.partition(" ")
    before_ms = int(at) if at.isdecimal() else _SQLITE_INTEGER_MAX  # the first page has no upper bound
    rows = await snapshot.rows(_DROPPED, (before_ms, run_id, limit))
    next_page = f"{rows[-1]['at']} {rows[-1]['id']}" if len(rows) == limit else ""
    return [row["id"] for row in rows], next_page


async def dropped_in_archive(snapshot: Snapshot, run_ids: Sequence[str]) -> dict[str, str]:
    """Map the id of each given run whose logs were dropped, but are still archived, to the URL of the archive."""
    return {row["run_id"]: row["url"] for row in await snapshot.rows(_DROPPED_IN_ARCHIVE, (json.dumps(run_ids),))}


_DROPPED_IN_ARCHIVE: Final = """
SELECT archived.run_id, archived.url FROM json_each(?) AS asked CROSS JOIN archived ON archived.run_id = asked.value
LEFT JOIN run ON run.id = archived.run_id WHERE run.id IS NULL OR run.output_dropped_at IS NOT NULL
"""
_WITH_LOGS: Final = """
SELECT id FROM run INDEXED BY run_with_logs
WHERE output_dropped_at IS NULL AND COALESCE(started_at, finished_at) IS NOT NULL
"""
_RETAINED: Final = f"{_WITH_LOGS} AND id < ? ORDER BY id DESC LIMIT ?"
_AFTER_OLDEST: Final = f"{_WITH_LOGS} ORDER BY id LIMIT 1 OFFSET ?"
# Runs whose logs were dropped, and runs that were removed. ?1 and ?2 are the deletion time and the id of the previous
# page's last run, and ?3 is the page size.
_DROPPED: Final = """
SELECT output_dropped_at AS at, id FROM run WHERE output_dropped_at IS NOT NULL AND (output_dropped_at, id) < (?1, ?2)
UNION ALL SELECT at, id FROM removed_run WHERE (at, id) < (?1, ?2)
ORDER BY at DESC, id DESC LIMIT ?3
"""

"""Compares the log inventories of two masters, one page at a time, to find the runs whose logs differ."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.wire.log_replication import Extent


def differing_runs(ours: Sequence[Extent], theirs: Sequence[Extent], page_runs: int) -> tuple[dict[str, int], str]:
    """Compare one page of this master's log inventory with the same page from another master, and find the runs whose
    logs differ.

    `ours` and `theirs` each list up to `page_runs` runs, newest first. Returns two values. The first maps each
    differing run, newest first, to its record count on the other master. The second is the run id before which the next
    page starts, or "" if this was the last page.
    """
    pages = [{extent.run_id: extent.rank for extent in extents} for extents in (ours, theirs)]
    # A full page gives no information about runs older than its last entry.
    bound = max((min(page) for page in pages if len(page) == page_runs), default="")
    known = sorted(pages[0].keys() | pages[1].keys(), reverse=True)
    found = [run_id for run_id in known if run_id >= bound and len({page.get(run_id, (0, 0)) for page in pages}) > 1]
    return {run_id: pages[1].get(run_id, (0, 0))[1] for run_id in found}, bound

"""Finds the run that a user's reference names, and suggests similar runs if there is none.

A reference is a run id, a prefix of an id, or a pipeline name with a run number, such as `CI#42`. The name `CI` also
matches a pipeline that was run from a working tree, such as `shop/CI`. A run is remote if its working tree is a clone
of a connected repository.
"""

from __future__ import annotations

import re
from sqlite3 import Row
from typing import Final

from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.errors import Code, PistageError
from pistage.master.state.database import Snapshot

_NUMBERED = re.compile(r"(?P<name>.+)#(?P<number>\d{1,15})")
_NAMED_MAX = 20  # the most runs that an error message lists
# The next two queries look up an id prefix, given as a range of ids. Two rows are enough to tell that it is ambiguous.
# `_IN_PROJECT` omits remote runs if its last parameter is true.
_BY_ID: Final = "SELECT id, project FROM run WHERE id >= ? AND id < ? ORDER BY id LIMIT 2"
_IN_PROJECT: Final = f"""
SELECT id, project FROM run WHERE project = ? AND id >= ? AND id < ? AND NOT (? AND {IS_REMOTE}) ORDER BY id LIMIT 2
"""
# In the next four queries, ?1 is the project, ?2 the pipeline name that the user typed, and ?3 a run number.
# The pipelines of that name from working trees, such as `shop/CI` for `CI`.
_OF_TREES: Final = "SELECT name FROM pipeline WHERE project = ?1 AND short_name = ?2"
# All pipelines that the user can mean: the name itself, and those from working trees.
_MEANT: Final = f"SELECT ?2 AS name UNION ALL {_OF_TREES}"
# The run with that number in one of these pipelines. `CROSS JOIN` makes SQLite loop over the pipelines first.
_BY_NUMBER: Final = f"""
SELECT id, project, run.name, number, {IS_REMOTE} AS is_remote FROM ({_MEANT}) AS meant
CROSS JOIN run ON project = ?1 AND run.name = meant.name AND number = ?3 LIMIT 1
"""
# The newest run of all these pipelines. Ids sort by time, so the subquery finds the newest run of each pipeline.
_NEWEST: Final = f"""
SELECT id, run.name, number, {IS_REMOTE} AS is_remote FROM ({_MEANT}) AS meant
CROSS JOIN run ON id = (SELECT id FROM run WHERE project = ?1 AND name = meant.name ORDER BY id DESC LIMIT 1)
ORDER BY id DESC LIMIT 1
"""
#: The pipeline names of a project that end with a suffix. The parameters are the project twice and the suffix twice.
#: The recursion skips through the index from one name to the next, so the cost does not grow with the number of runs.
#: `pipeline` is that recursion here, not the table of the same name.
_ENDING_WITH: Final = """
WITH RECURSIVE pipeline (name) AS (
    SELECT min(name) FROM run WHERE project = ?
    UNION ALL
    SELECT (SELECT min(run.name) FROM run WHERE run.project = ? AND run.name > pipeline.name)
    FROM pipeline WHERE pipeline.name IS NOT NULL
)
SELECT name FROM pipeline WHERE substr(name, -length(?)) = ? ORDER BY name
"""


async def matching_runs(
    snapshot: Snapshot, reference: str, project: str, *, is_anywhere: bool, hides_remote: bool
) -> list[Row]:
    """Return the `id` and `project` of up to two runs that match `reference`. See `run_queries.find_run`."""
    if match := _NUMBERED.fullmatch(reference):
        rows = await snapshot.rows(_BY_NUMBER, (project, match["name"], int(match["number"])))
        return [row for row in rows if not row["is_remote"]] if hides_remote else rows
    may_be_id_prefix = reference.isascii() and reference.isalnum()
    if not may_be_id_prefix:
        return []
    id_range = (reference.lower(), reference.lower() + "~")  # `~` sorts after every character of an id
    if is_anywhere:
        return await snapshot.rows(_BY_ID, id_range)
    return await snapshot.rows(_IN_PROJECT, (project, *id_range, hides_remote))


async def working_tree_pipelines(snapshot: Snapshot, project: str, name: str) -> list[str]:
    """Return the full names of the pipelines called `name` that were run from working trees."""
    return [full_name for (full_name,) in await snapshot.rows(_OF_TREES, (project, name))]


async def newest_run(snapshot: Snapshot, project: str, name: str) -> Row | None:
    """Return the `id`, `name`, `number` and `is_remote` of the newest run of the pipelines that `name` matches."""
    return await snapshot.row(_NEWEST, (project, name))


async def no_run_error(snapshot: Snapshot, reference: str, project: str, *, hides_remote: bool) -> PistageError:
    """Build the `not_found` error for a run reference, such as `ci#42`, that matches no run.

    The error suggests similar runs of the project as `candidates`.

    The master never picks a candidate itself. If it did, a retried DELETE request would delete a second run.
    """

    def is_visible(run: Row) -> bool:
        return not (hides_remote and run["is_remote"])

    numbered = _NUMBERED.fullmatch(reference)  # None if the reference has no `#42`
    name = numbered["name"] if numbered else reference
    # If a pipeline has exactly this name, do not suggest pipelines whose names merely end with it, even if it has no
    # run with that number.
    newest = await newest_run(snapshot, project, name)
    if newest is not None and is_visible(newest):
        pipelines = [name]
    else:
        suffix = f"/{name}"
        pipelines = [one for (one,) in await snapshot.rows(_ENDING_WITH, (project, project, suffix, suffix))]
    found: list[Row] = []
    for pipeline in pipelines:
        if numbered:
            row = await snapshot.row(_BY_NUMBER, (project, pipeline, int(numbered["number"])))
        else:
            row = await newest_run(snapshot, project, pipeline)
        if row is not None and is_visible(row):
            found.append(row)
        # Remote runs do not count, because `_runs_to_suggest` drops them as soon as there is any other run.
        has_enough_to_suggest = sum(not run["is_remote"] for run in found) > _NAMED_MAX
        if has_enough_to_suggest:
            break
    return _error_suggesting(_runs_to_suggest(found), reference, project, is_numbered=numbered is not None)


def _runs_to_suggest(found: list[Row]) -> list[Row]:
    """Return the runs that are not remote, or the remote runs if there are no others.

    A run from someone's working tree must not make the short name of a repository's pipeline ambiguous.
    """
    not_remote = [run for run in found if not run["is_remote"]]
    return not_remote or found[: _NAMED_MAX + 1]  # the extra run makes the error's list end in "…"


def _error_suggesting(suggested: list[Row], reference: str, project: str, *, is_numbered: bool) -> PistageError:
    """Word the error of `no_run_error`. `is_numbered` means that the reference has a run number, as in `ci#42`."""
    candidates = [{"id": run["id"], "title": f"{run['name']}#{run['number']}"} for run in suggested]
    if not candidates:
        hint = f"pistage ps lists the runs of project {project}; --project selects another"
        return PistageError(Code.NOT_FOUND, f"no run {reference!r}", hint=hint)
    titles = ", ".join(one["title"] for one in candidates[:_NAMED_MAX])
    if len(candidates) > _NAMED_MAX:
        titles += ", …"
    if len(candidates) > 1:
        message = f"{reference!r} matches several runs"
        hint = f"use one of {titles}"
    else:
        message = f"no run {reference!r}"
        hint = f"did you mean {titles}?" if is_numbered else f"the newest run is {titles}"
    return PistageError(Code.NOT_FOUND, message, hint=hint, details={"candidates": candidates})

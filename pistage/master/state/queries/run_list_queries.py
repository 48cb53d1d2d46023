"""Queries for filtered run lists and for the latest runs of pipelines.

A list must be fast however many runs there are, so it reads an index in the order of run ids and stops at the limit.
An index has that order only for fixed values of its leading columns. This module calls such values a *key*, for
example `{"state": "failed"}`. A filter that allows several keys, such as the states `failed` and `cancelled`, becomes
one subquery per key, and the results are merged.

The filter's other conditions are tested row by row. A unary `+` before a column, as in `+queue = ?`, keeps SQLite from
choosing another index for that condition.

A *remote* run was submitted from a working tree that is a clone of a connected repository.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Any, Final

from pistage.core import ids, limits
from pistage.core.machine.repository_runs import IS_REMOTE
from pistage.core.model import State
from pistage.core.plans.git import GitEvent
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.actor_queries import logins_of
from pistage.master.state.queries.run_queries import RUN_COLUMNS, TIMED_COLUMNS, matching_pipeline_names
from pistage.master.state.timestamps import FOREVER
from pistage.value import Frozen

# Allowance for clock skew: an id has the timestamp of the master that created it.
_CLOCK_SKEW_MS: Final = limits.ID_AHEAD_MAX_MS
_NAME_KEYS_MAX: Final = 20  # up to this many names, runs are looked up through the name index
_NAMES_MAX: Final = 2_000  # above this many names, each run's name is tested instead
# The kind of trigger that started a run. SQLite uses the index `run_by_starter` only for exactly this expression.
_STARTER: Final = "IIF(json_valid(started_by), json_extract(started_by, '$.kind'), '')"
# The person who started a run. SQLite uses the index `run_by_actor` only for exactly this expression. Its value is:
# - the run's owner, such as `ann`, if the run was submitted or retried;
# - `@` and a login at the Git provider, such as `@ann-dev`, if an event of a repository started the run;
# - NULL for other triggers, such as a schedule.
_ACTOR: Final = f"""CASE WHEN {_STARTER} IN ('api', 'retry') THEN owner
WHEN {_STARTER} = 'repository' AND json_valid(plan) THEN '@' || lower(json_extract(plan, '$.git.sender')) END"""
# True if a given user started the run. The parameters are the user's name, and a JSON object with the user's login for
# each repository, such as {"shop": "@ann-dev"}.
_IS_OF_ACTOR: Final = f"(+{_ACTOR} = ? OR (+repository, +{_ACTOR}) IN (SELECT key, value FROM json_each(?)))"
# True if a run waits for an approval, or has a "hold": a pause for debugging. The parameter is the project.
# Uses the indexes of pending approvals and holds, so that the cost does not grow with the number of other runs.
_IS_WAITING: Final = """id IN (
  SELECT run_id FROM approval WHERE approval.state = 'waiting' AND approval.project = ?
  UNION ALL SELECT run_id FROM hold WHERE outcome IS NULL)"""
# True if a pipeline's name contains the parameter, ignoring case.
_HAS_PART: Final = "instr(lower(name), lower(?)) > 0"
# The first parameter is the `?` in `_HAS_PART`. ?2 is the project, ?3 an exact name or NULL for any, and ?4 the limit.
_NAMES: Final = f"SELECT name FROM pipeline WHERE {_HAS_PART} AND project = ?2 AND name = COALESCE(?3, name) LIMIT ?4"
# One row for each pipeline, with its latest runs as JSON. ?1 is the project, ?2 the number of runs per pipeline, ?3 a
# JSON list of pipeline names, and ?4 whether to skip remote runs. `asked.key` is a name's position in that list.
_LAST_RUNS: Final = f"""
SELECT asked.value AS name, (
  SELECT json_group_array(json_array(
    id, number, state, created_at, started_at, finished_at, idle_ms, awaits_person, is_undeployed))
  FROM (
    SELECT {TIMED_COLUMNS}
    FROM run WHERE project = ?1 AND name = asked.value AND NOT (?4 AND {IS_REMOTE}) ORDER BY id DESC LIMIT ?2)) AS runs
FROM json_each(?3) AS asked ORDER BY asked.key
"""


class GitFilter(Frozen):
    """The Git criteria for a list of runs, such as the repository, ref or pull request.

    A field that is None or () matches every run. `commit` is a lower-case prefix of a commit hash.
    """

    repository: str | None = None
    ref: str | None = None
    commit: str | None = None
    pull_request: int | None = None
    events: tuple[str, ...] = ()


class RunFilter(Frozen):
    """The criteria for a run list.

    None and () match everything. Times are in milliseconds UTC, with `since` <= created < `until`.
    """

    project: str
    states: tuple[str, ...] = ()
    name: str | None = None
    name_part: str | None = None
    queue: str | None = None
    owner: str | None = None
    actor: str | None = None  # the user who started or retried the run, or whose push started it
    starters: tuple[str, ...] = ()  # kinds of trigger, such as `api` or `repository`
    since: int = 0
    until: int = FOREVER
    git: GitFilter | None = None
    awaits_person: bool = False
    hides_remote: bool = False  # leave out the runs that match `IS_REMOTE`


async def newest_runs(snapshot: Snapshot, wanted: RunFilter, count: int, cursor: str | None) -> Sequence[Row]:
    """Return up to `count` runs that match the filter `wanted`, newest first.

    `cursor` is a run id for pagination: if given, only runs with a lower id are returned.
    """
    conditions = _conditions_of(wanted, cursor)
    actors = []  # the values of `_ACTOR` that can stand for the wanted user
    if wanted.actor is not None:
        logins = await logins_of(snapshot, wanted.project, wanted.actor)
        actor_by_repository = {repository: f"@{login.lower()}" for repository, login in logins.items()}
        conditions.add(_IS_OF_ACTOR, wanted.actor, json.dumps(actor_by_repository))
        actors = [wanted.actor, *set(actor_by_repository.values())]
    if wanted.git is None:
        scan = await _choose_scan(snapshot, wanted, actors, conditions)
    else:
        scan = await _choose_git_scan(snapshot, wanted, wanted.git, conditions)
    return await _newest_of(snapshot, scan, conditions, count)


async def newest_id(snapshot: Snapshot, now: int) -> str:
    """Return the greatest run id, ignoring ids that a wrong clock put far in the future. Return "" if there is none."""
    sql = "SELECT MAX(id) FROM run WHERE id < ?"
    return str(await snapshot.value(sql, (_id_at(now + limits.ID_AHEAD_MAX_MS),)) or "")


async def waiting_by_pipeline(snapshot: Snapshot, project: str) -> dict[str, int]:
    """Count the runs that are waiting for an approval or are paused for debugging, for each pipeline that has any."""
    sql = f"SELECT name, COUNT(*) AS runs FROM run WHERE {_IS_WAITING} AND +project = ? GROUP BY +name"
    return {row["name"]: row["runs"] for row in await snapshot.rows(sql, (project, project))}


async def last_runs(
    snapshot: Snapshot, project: str, names: Sequence[str], count: int, *, hides_remote: bool = False
) -> dict[str, list[Any]]:
    """Map each pipeline in `names` to its latest `count` runs, newest first.

    Each run is a plain list: [id, number, state, created_at, started_at, finished_at, idle_ms, awaits_person,
    is_undeployed].
    """
    rows = await snapshot.rows(_LAST_RUNS, (project, count, json.dumps(names), hides_remote))
    return {name: json.loads(runs) for name, runs in rows}


# --- conditions, which are tested row by row ---------------------------------------------------------------------


class _Conditions:
    """Collects SQL conditions and their parameters."""

    def __init__(self) -> None:
        self.sql: list[str] = []
        self.values: list[object] = []

    def add(self, sql: str, *values: object) -> None:
        self.sql.append(sql)
        self.values += values

    def add_one_of(self, column: str, values: Sequence[str]) -> None:
        """Add the SQL condition that `column` has one of `values`.

        The SQL is `+column IN (...)`. The unary plus stops SQLite from using an index for this condition.
        """
        self.add(f"+{column} IN ({', '.join('?' * len(values))})", *values)


def _conditions_of(wanted: RunFilter, cursor: str | None) -> _Conditions:
    """Translate a filter for the run list into SQL conditions, such as those on project, owner and time.

    Conditions on pipeline names, run states and Git context are not included.
    """
    conditions = _Conditions()
    conditions.add("project = ?", wanted.project)
    if cursor is not None:
        conditions.add("id < ?", cursor)
    if wanted.awaits_person:
        conditions.add(_IS_WAITING, wanted.project)
    if wanted.hides_remote:
        conditions.add(f"NOT {IS_REMOTE}")
    if wanted.queue is not None:
        conditions.add("+queue = ?", wanted.queue)
    if wanted.owner is not None:
        conditions.add("+owner = ?", wanted.owner)
    if wanted.starters:
        kinds = [f'"kind":"{kind}"' for kind in wanted.starters]  # as it appears in the JSON of a `Trigger`
        conditions.add(f"({' OR '.join('instr(started_by, ?) > 0' for _ in kinds)})", *kinds)
    # The bounds on `id` limit the part of the index that is read, and those on `created_at` are exact.
    if wanted.since:
        conditions.add("id >= ? AND created_at >= ?", _id_at(wanted.since - _CLOCK_SKEW_MS), wanted.since)
    if wanted.until < FOREVER:
        conditions.add("id < ? AND created_at < ?", _id_at(wanted.until + _CLOCK_SKEW_MS), wanted.until)
    return conditions


def _id_at(ms: int) -> str:
    """Return the smallest id that a run created at the time `ms` can have.

    Ids start with a 48-bit timestamp, so this turns a time range into an id range.
    """
    timestamp_max = (1 << 48) - 1
    lowest_random_part = bytes(10)
    return ids.make_id(min(max(ms, 0), timestamp_max), lowest_random_part)


# --- the choice of an index --------------------------------------------------------------------------------------


class _Scan(Frozen, kw_only=False):
    """The ranges of an index that a list reads, one for each key. The empty key in `[{}]` matches every run."""

    keys: Sequence[Mapping[str, str]]
    index: str | None = None  # None lets SQLite choose


async def _choose_scan(snapshot: Snapshot, wanted: RunFilter, actors: Sequence[str], conditions: _Conditions) -> _Scan:
    """Choose the index for a filter without Git criteria, and add the criteria that it does not cover to `conditions`.

    The index on pipeline name is preferred, and then that on run state, if they narrow the search enough.
    """
    names = await _names_of(snapshot, wanted)
    if names is not None:
        if len(names) <= _NAME_KEYS_MAX:
            return _scan_by_name(names, wanted.states)
        conditions.add_one_of("name", names)
    elif wanted.name_part is not None:  # too many names match to list them
        conditions.add(_HAS_PART, wanted.name_part)

    if wanted.states:
        if _suits_state_index(wanted):
            return _Scan([{"state": state} for state in wanted.states])
        conditions.add_one_of("state", wanted.states)

    return _scan_by_origin(wanted, actors)


def _scan_by_name(names: Sequence[str], states: Sequence[str]) -> _Scan:
    """Return the scan for the runs of a few pipelines. Without `states`, all states match."""
    if not states:
        return _Scan([{"name": name} for name in names])
    return _Scan([{"name": name, "state": state} for name in names for state in states], "run_by_name_and_state")


def _scan_by_origin(wanted: RunFilter, actors: Sequence[str]) -> _Scan:
    """Return the scan of the index on actor, owner, queue or trigger, or of all runs if none of them applies."""
    if wanted.awaits_person:  # the few waiting runs are found by their ids
        return _Scan([{}])
    if actors:
        return _Scan([{_ACTOR: actor} for actor in actors], "run_by_actor")
    if wanted.owner is not None:
        return _Scan([{"owner": wanted.owner}], "run_by_owner")
    if wanted.queue is not None:
        return _Scan([{"queue": wanted.queue}], "run_by_queue")
    if wanted.starters:
        return _Scan([{_STARTER: kind} for kind in wanted.starters], "run_by_starter")
    return _Scan([{}])


async def _choose_git_scan(snapshot: Snapshot, wanted: RunFilter, git: GitFilter, conditions: _Conditions) -> _Scan:
    """Choose the index of the most selective Git criterion, and add the criteria that are not keys to `conditions`."""
    if wanted.name is not None:
        conditions.add_one_of("name", await matching_pipeline_names(snapshot, wanted.project, wanted.name))
    equal = {"repository": git.repository, "git_ref": git.ref, "pull_request": git.pull_request}
    for column, value in equal.items():
        if value is not None:
            conditions.add(f"{column} = ?", value)
    if git.commit is not None:
        # "~" sorts after every hexadecimal digit, so this range has the commits that start with the prefix.
        conditions.add("git_commit >= ? AND git_commit < ?", git.commit, git.commit + "~")
    if wanted.name_part is not None:
        conditions.add(_HAS_PART, wanted.name_part)
    events = git.events or list(GitEvent)
    states = wanted.states or list(State)
    if git.commit is None and git.pull_request is None:
        keys = [{"git_event": event, "state": state} for event in events for state in states]
        return _Scan(keys, _index_for(git))
    conditions.add_one_of("git_event", events)
    conditions.add_one_of("state", states)
    # A commit or pull request has few runs, so sorting them is cheap.
    index = "run_by_pull_request" if git.commit is None else "run_by_commit"
    return _Scan([{}], index)


def _index_for(git: GitFilter) -> str:
    """Return the name of the SQL index to use for listing runs by Git repository or ref.

    Each of these indexes returns runs in id order, provided that the query also fixes the Git event and the run state.
    """
    if git.ref is not None:
        return "run_by_ref_alone" if git.repository is None else "run_by_ref"
    return "run_by_event" if git.repository is None else "run_by_repository"


def _suits_state_index(wanted: RunFilter) -> bool:
    """Return whether the index on run state narrows the search enough, for a filter that names states.

    Most runs succeed. If the filter has `succeeded` and other conditions too, testing those conditions on all
    successful runs would be the slowest option.
    """
    return State.SUCCEEDED not in wanted.states or _has_only_states(wanted)


def _has_only_states(wanted: RunFilter) -> bool:
    """Return whether a filter has no conditions besides the project, the run states and `hides_remote`."""
    return wanted == RunFilter(project=wanted.project, states=wanted.states, hides_remote=wanted.hides_remote)


async def _names_of(snapshot: Snapshot, wanted: RunFilter) -> Sequence[str] | None:
    """Return the pipeline names that match `wanted`, the filter of a request to list runs.

    Return None if the filter does not restrict names, or if more than `_NAMES_MAX` names match.
    """
    if wanted.name_part is None:
        return None if wanted.name is None else await matching_pipeline_names(snapshot, wanted.project, wanted.name)
    limit = _NAMES_MAX + 1  # one extra row shows that there are too many
    parameters = (wanted.name_part, wanted.project, wanted.name, limit)
    found = [name for (name,) in await snapshot.rows(_NAMES, parameters)]
    return None if len(found) > _NAMES_MAX else found


# --- the query ---------------------------------------------------------------------------------------------------


async def _newest_of(snapshot: Snapshot, scan: _Scan, conditions: _Conditions, count: int) -> Sequence[Row]:
    """Return the newest `count` runs that meet all `conditions` and match at least one key of `scan`."""
    if not scan.keys:
        return []
    source = "run" if scan.index is None else f"run INDEXED BY {scan.index}"
    parts = []
    values = []
    for key in scan.keys:
        where = " AND ".join([*conditions.sql, *(f"{column} = ?" for column in key)])
        parts.append(f"FROM {source} WHERE {where} ORDER BY id DESC LIMIT ?")
        values += [*conditions.values, *key.values(), count]
    # Each part is a query without its SELECT clause, and finds the newest `count` runs of one key.
    if len(parts) == 1:
        return await snapshot.rows(f"SELECT {RUN_COLUMNS} {parts[0]}", values)
    # Merge the ids that the parts find, keep the newest `count` ids, and load the columns of only those runs.
    union = " UNION ALL ".join(f"SELECT id FROM (SELECT id {part})" for part in parts)
    newest = f"SELECT id FROM ({union}) ORDER BY id DESC LIMIT ?"
    return await snapshot.rows(
        f"SELECT {RUN_COLUMNS} FROM run WHERE id IN ({newest}) ORDER BY id DESC", [*values, count]
    )

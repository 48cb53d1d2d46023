"""Builds run lists: parses the filters of a request, paginates runs, and loads the recent runs of pipelines."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from aiohttp import web

from pistage.api_types.common import Page
from pistage.api_types.runs import PipelineRuns, TimedRun
from pistage.core.model import Starter, State
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent
from pistage.errors import Code, PistageError
from pistage.master.api.logs.request import time_in
from pistage.master.api.views import runs as views
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_list_queries
from pistage.master.state.queries.run_list_queries import GitFilter, RunFilter
from pistage.master.state.timestamps import FOREVER, rfc3339
from pistage.master.web import http

_COMMIT: Final = re.compile(r"[0-9a-fA-F]{4,64}")


def run_filter_in(request: web.Request, project: str, user: str) -> RunFilter:
    """Parse the run filters of a request. Raises PistageError `usage` for an invalid state, trigger kind or time."""
    query = request.query
    return RunFilter(
        project=project,
        states=_choices_in(request, "state", list(State)),
        name=query.get("name"),
        name_part=query.get("name_part"),
        queue=query.get("queue"),
        owner=query.get("owner"),
        actor=user if http.is_set(request, "mine") else None,
        starters=_choices_in(request, "started_by", list(Starter)),
        since=time_in(request, "since", 0),
        until=time_in(request, "until", FOREVER),
        git=_git_filter_in(request),
        awaits_person=http.is_set(request, "waiting"),
    )


def _git_filter_in(request: web.Request) -> GitFilter | None:
    query = request.query
    refs = [prefix + query[key] for key, prefix in (("branch", BRANCHES), ("tag", TAGS)) if key in query]
    if len(refs) > 1:
        raise PistageError(Code.USAGE, "cannot filter by both branch and tag", hint="name one of them")
    commit = query.get("commit")
    if commit is not None and not _COMMIT.fullmatch(commit):
        raise PistageError(Code.USAGE, f"commit: expected 4 to 64 hexadecimal digits, got {commit[:70]!r}")
    wanted = GitFilter(
        repository=query.get("repository"),
        ref=refs[0] if refs else None,
        commit=None if commit is None else commit.lower(),
        pull_request=http.number_in(request, "pull_request", 0) if "pull_request" in query else None,
        events=_choices_in(request, "event", list(GitEvent)),
    )
    is_empty = wanted == GitFilter()
    return None if is_empty else wanted


def _choices_in(request: web.Request, key: str, known: Sequence[str]) -> tuple[str, ...]:
    """Return the values of a query parameter that may be repeated or comma-separated. Each must be in `known`."""
    values = [one for text in request.query.getall(key, []) for one in text.split(",")]
    for one in values:
        if one not in known:
            raise PistageError(Code.USAGE, f"{key}: expected one of {', '.join(known)}, got {one[:50]!r}")
    return tuple(dict.fromkeys(values))


async def list_runs(snapshot: Snapshot, wanted: RunFilter, *, limit: int, cursor: str | None) -> Page:
    """Return a page of runs, newest first."""
    # One extra row tells whether there is another page. That page starts after the last run of this one.
    rows = await run_list_queries.newest_runs(snapshot, wanted, limit + 1, cursor)
    return {
        "items": [views.run_head(row) for row in rows[:limit]],
        "next": rows[limit - 1]["id"] if len(rows) > limit else None,
        "applied_index": await snapshot.applied_index(),
    }


async def last_runs(
    snapshot: Snapshot, project: str, names: Sequence[str], count: int, *, hides_remote: bool = False
) -> list[PipelineRuns]:
    """Return the last `count` runs of each named pipeline, newest first, with the times needed for a duration chart."""
    by_name = await run_list_queries.last_runs(snapshot, project, names, count, hides_remote=hides_remote)
    return [{"name": name, "runs": _timed(runs)} for name, runs in by_name.items()]


def _timed(runs: Sequence[Any]) -> list[TimedRun]:
    return [
        {
            "id": run_id,
            "number": number,
            "state": state,
            "created_at": rfc3339(created),
            "started_at": rfc3339(started),
            "finished_at": rfc3339(finished),
            "idle_s": idle_ms / 1000,
            "awaits_person": bool(awaits_person),
            "is_undeployed": bool(is_undeployed),
        }
        for run_id, number, state, created, started, finished, idle_ms, awaits_person, is_undeployed in runs
    ]

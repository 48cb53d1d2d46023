"""API routes that list caches and stored task results, and remove those of a pipeline.

Both come from one query, as rows of the same shape. Only a task result has an expiry time in the column `until`.
"""

from __future__ import annotations

import json
from sqlite3 import Row
from typing import Final

from aiohttp import web

from pistage.api_types.artifacts import RemovedCaches, StoredCache
from pistage.core import codec, limits
from pistage.core.commands import RemoveCaches
from pistage.core.machine.runs.cache_owners import APART
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.pagination import limit_in, page
from pistage.master.state.queries import file_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import replace

#: The types of the first columns of a row, which identify a cache and order the list: project, pipeline, is_untrusted,
#: stranger, action, repository_id, git_ref, key, files_hash. A cursor is these columns of a page's last row, as JSON.
_KEY: Final = tuple[str, str, int, str, str, str, str, str, str]
_KEY_COLUMNS: Final = 9
_IS_UNTRUSTED_COLUMN: Final = 2


class CacheHandlers(ClientHandlers, kw_only=False):
    """The routes under /api/v1/caches, which list and remove caches."""

    @Route(
        "GET",
        "/api/v1/caches",
        Permission.VIEWER,
        By.READ,
        query="pipeline repository ref limit cursor",
        answers={200: PageOf(StoredCache)},
    )
    @summary("""List caches and the results of `reuse`, by pipeline; ?pipeline= &repository= &ref=refs/heads/main
    &limit= &cursor=.""")
    async def list(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        pipeline = request.query.get("pipeline")
        limit = limit_in(request)
        after = _after(request.query.get("cursor"))
        async with self.replica.reader.snapshot() as snapshot:
            rows = await file_queries.caches(
                snapshot,
                project,
                pipeline=pipeline,
                key=None,
                after=after,
                limit=limit + 1,  # one extra row tells whether there is another page
                repository=request.query.get("repository"),
                ref=request.query.get("ref"),
            )
            cursor = None
            if len(rows) > limit:
                last_shown = rows[limit - 1]
                cursor = json.dumps(last_shown[:_KEY_COLUMNS])
            return await page(snapshot, [_view(row) for row in rows[:limit]], cursor)

    @Route(
        "DELETE", "/api/v1/caches/{name}", Permission.EDITOR, By.LEADER, query="key ref", answers={200: RemovedCaches}
    )
    @summary("""Remove the caches and results of the pipeline {name}. ?key= limits this to one key or task, and &ref=
    to one ref.""")
    async def remove(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        pipeline = request.match_info["name"]
        key = request.query.get("key")
        removed = 0
        ref = request.query.get("ref")
        while True:
            async with self.replica.reader.single() as snapshot:
                rows = await file_queries.caches(
                    snapshot, project, pipeline=pipeline, key=key, after=(), limit=limits.STORED_REMOVALS_MAX, ref=ref
                )
            if not rows:
                break
            keys = (replace(file_queries.cache_key(row), is_result=_is_result(row)) for row in rows)
            await self.replica.propose(RemoveCaches(keys=tuple(keys)))
            removed += len(rows)
        if not removed:
            which = "" if key is None else f" {key[:100]!r}"
            which += "" if ref is None else f" of {ref[:100]!r}"
            raise PistageError(
                Code.NOT_FOUND, f"{pipeline[:100]!r} has no cache{which}", hint="pistage cache ls lists them"
            )
        return http.answer(RemovedCaches(removed=removed))


def _after(cursor: str | None) -> tuple[object, ...]:
    """Decode a cursor into the key columns of the previous page's last row, or return () for the first page."""
    if cursor is None:
        return ()
    key: tuple[object, ...] | None = codec.from_json_or_none(_KEY, cursor)
    if key is None or key[_IS_UNTRUSTED_COLUMN] not in {0, 1}:
        raise PistageError(Code.USAGE, "cursor: expected the `next` of a page of caches")
    return key


def _is_result(row: Row) -> bool:
    """Return whether a row is a stored task result, rather than a cache."""
    return row["until"] is not None


def _view(row: Row) -> StoredCache:
    """Convert a row for the API.

    `stranger` names the external contributor whose untrusted runs alone use the cache. `action` is empty for an
    ordinary cache. It identifies the action (a reusable pipeline) to which the cache is private, or it starts with
    `APART` if the cache is isolated for another reason.
    """
    return {
        "pipeline": row["pipeline"],
        "key": row["key"],
        "is_result": _is_result(row),
        "expires_at": rfc3339(row["until"]),
        "files_hash": row["files_hash"],
        "is_untrusted": bool(row["is_untrusted"]),
        "stranger": row["stranger"] or None,
        "is_of_action": bool(row["action"]) and not row["action"].startswith(APART),
        "is_apart": row["action"].startswith(APART),
        "repository": row["repository"],
        "ref": row["git_ref"] or None,
        "run_id": row["run_id"],
        "files": row["files"],
        "size": row["size"],
        "stored_at": rfc3339(row["at"]),
        "used_at": rfc3339(row["used_at"]),
    }

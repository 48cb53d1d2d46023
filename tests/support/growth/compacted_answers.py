"""The oracle for history compaction: every read route must give the same answer before and after it."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from pistage.master.state.queries import history_queries
from tests.support.chaos.cluster import until
from tests.support.growth.read_routes import ReadRequest, read_requests
from tests.support.master.fakes import Api, a_master
from tests.support.ports import free_port

NEVER_S = 100 * 365 * 86_400.0
_WAIT_S = 300
#: Routes that describe the running process instead of the history. Only their status is compared.
_ABOUT_THE_PROCESS = {"/api/v1/cluster", "/api/v1/events", "/metrics", "/readyz"}
#: Fields that change with time, or with every Raft entry.
_VOLATILE = {"applied_index", "last_seen", "waits_until"}
_UNSETTLED = """
SELECT (SELECT COUNT(*) FROM delivery WHERE state = 'waiting')
  + (SELECT COUNT(*) FROM commit_status WHERE is_final = 0)
"""
_UNARCHIVED = "SELECT COUNT(*) FROM run WHERE output_bytes > 0 AND id NOT IN (SELECT run_id FROM archived)"
_DETAILS_OF_FINISHED_RUNS = """
SELECT (SELECT COUNT(*) FROM event WHERE run_id IN (SELECT id FROM run WHERE finished_at IS NOT NULL)),
  (SELECT COUNT(*) FROM step WHERE attempt_id NOT IN (
    SELECT attempt.id FROM attempt JOIN run ON run.id = run_id WHERE run.finished_at IS NULL))
"""


async def changes_by_compaction(data_dir: Path, **settings: Any) -> tuple[list[str], set[str]]:
    """Compact the history of a stopped master. Return the changed answers, and the routes that answered with data."""
    settings = {"listen": f"127.0.0.1:{free_port()}"} | settings
    async with _settled_master(data_dir, compact_after=NEVER_S, **settings) as api:
        assert all(await _row(api, _DETAILS_OF_FINISHED_RUNS)), "there is nothing to compact"
        _, projects = await api.call("GET", "/api/v1/projects")
        requests = [
            request
            for project in projects["items"]
            for request in await read_requests(api, page_size=50, project=project["name"])
        ]
        before = {request: await _answer(api, request) for request in requests}
    async with _settled_master(data_dir, compact_after="1ms", **settings) as api:
        await until(lambda: compaction_backlog(api), _WAIT_S, is_there=lambda count: count == 0)
        assert await _row(api, _DETAILS_OF_FINISHED_RUNS) == (0, 0)
        after = {request: await _answer(api, request) for request in before}
    changes = [line for one in before for line in _differences(before[one], after[one], f"{one.url} ({one.accept})")]
    return changes, {request.template for request, answer in before.items() if answer["status"] < 300}


async def compaction_backlog(api: Api) -> int:
    """Return how many finished runs the master has still to compact."""
    async with api.master.context.replica.reader.snapshot() as snapshot:
        return await history_queries.compaction_backlog(snapshot)


@asynccontextmanager
async def _settled_master(data_dir: Path, **settings: Any) -> AsyncIterator[Api]:
    """Start a master, and wait until it has sent all notifications and commit statuses, and archived all logs."""

    async def is_archived() -> bool:
        api.master.context.archiver.wake()
        return await _row(api, _UNARCHIVED) == (0,)

    async with a_master(data_dir, **settings) as api:
        await until(lambda: _row(api, _UNSETTLED), _WAIT_S, is_there=lambda row: row == (0,))
        if "archive" in settings:
            await until(is_archived, _WAIT_S)
        yield api


async def _row(api: Api, sql: str) -> tuple[Any, ...]:
    async with api.master.context.replica.reader.single() as snapshot:
        return tuple(await snapshot.row(sql))


async def _answer(api: Api, request: ReadRequest) -> dict[str, Any]:
    status, body = await request.send(api)
    assert status != 500, (request, body)
    if request.template in _ABOUT_THE_PROCESS:
        return {"status": status}
    try:
        return {"status": status, "body": json.loads(body)}
    except ValueError:
        return {"status": status, "body": body}


def _differences(old: Any, new: Any, where: str) -> list[str]:
    if isinstance(old, dict) and isinstance(new, dict) and list(old) == list(new):
        return [
            line for key in old if key not in _VOLATILE for line in _differences(old[key], new[key], f"{where}.{key}")
        ]
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return [
            line for n, pair in enumerate(zip(old, new, strict=True)) for line in _differences(*pair, f"{where}[{n}]")
        ]
    return [] if (type(old), old) == (type(new), new) else [f"{where}: was {old!r:.300}, is {new!r:.300}"]

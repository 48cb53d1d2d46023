"""Helpers for retention tests: finished runs with logs, and retention rules."""

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.master.api.chains import work
from tests.support.master.fakes import Api, FakeAgent


async def a_run(api: Api, agent: FakeAgent, data: bytes = b"hello\n", text: str | None = None) -> dict[str, Any]:
    """Complete a run that prints `data`."""
    run = await (api.submit() if text is None else api.submit(text))
    await work(agent, data)
    return await api.ended(run["id"])


async def keep(api: Api, name: str = "Hello", **bounds: object) -> dict[str, Any]:
    status, said = await api.call("PUT", f"/api/v1/retention/{name}", json=bounds)
    assert status == 200, said
    return dict(said)


def has_output(data_dir: Path, run: dict[str, Any]) -> bool:
    return (data_dir / "logs" / run["id"]).exists()


def add_finished_runs(db: sqlite3.Connection, run_ids: Sequence[str], name: str = "Hello") -> None:
    """Insert the rows of runs with ten bytes of logs each. The nth run finished at the time n."""
    db.executemany(
        "INSERT INTO run (id, project, name, number, owner, started_by, state, reason, priority, queue, notes, plan,"
        " source, concurrency_limit, is_pinned, output_dropped_reason, output_bytes, created_at, finished_at)"
        " VALUES (?2, 'default', ?3, ?1, '', '{}', 'succeeded', '', 0, 'default', '[]', '', '', 0, 0, '', 10, 0, ?1)",
        [(number, run_id, name) for number, run_id in enumerate(run_ids)],
    )

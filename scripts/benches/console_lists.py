"""How long it takes to list runs out of a hundred thousand, by what is frequent, rare or not there at all."""

from __future__ import annotations

import random
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from benches.load import spread
from pistage.core import codec, ids, machine
from pistage.core.model import Starter, Trigger
from pistage.master.api.runs.lists import last_runs, list_runs
from pistage.master.state.database import Reader
from pistage.master.state.queries.run_list_queries import RunFilter

_RUNS, _PIPELINES, _PAGE, _ROUNDS = 100_000, 200, 50, 9
_BEGIN_MS = 1_766_000_000_000
_PLAN = '{"plan": "' + "x" * 1_500 + '"}'


async def lists(directory: Path) -> None:
    """Pages of lists from a state that is made for it, without a server in between."""
    directory.mkdir()
    with closing(sqlite3.connect(directory / "state.db", isolation_level=None)) as db:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("BEGIN")
        machine.create_tables(db)
        fill(db, _RUNS, _PIPELINES)
        db.execute("COMMIT")
    filters = {
        "all": {},
        "failed or lost": {"states": ("failed", "lost")},
        "started by a webhook": {"starters": ("webhook",)},
        "a part of ten names": {"name_part": "line-11"},
        "of an hour": {"since": _BEGIN_MS + _RUNS * 30_000, "until": _BEGIN_MS + _RUNS * 30_000 + 3_600_000},
        "failed, by a webhook, of a name": {"states": ("failed",), "starters": ("webhook",), "name": "pipeline-7"},
        "of a queue without runs": {"queue": "none"},
        "succeeded, of an owner without runs": {"states": ("succeeded",), "owner": "nobody"},
    }
    print(f"pages of {_PAGE} out of {_RUNS:,} runs, {_ROUNDS} times each", flush=True)
    reader = Reader(directory / "state.db")
    await reader.open()
    try:
        for name, given in filters.items():
            taken = []
            for _ in range(_ROUNDS):
                async with reader.snapshot() as snapshot:
                    begun = time.perf_counter()
                    await list_runs(snapshot, RunFilter(project="default", **given), limit=_PAGE, cursor=None)
                    taken.append((time.perf_counter() - begun) * 1000)
            print(f"  {name:<36} {spread(taken, 1)} ms", flush=True)
        taken = []
        for _ in range(_ROUNDS):
            async with reader.snapshot() as snapshot:
                begun = time.perf_counter()
                await last_runs(snapshot, "default", [f"pipeline-{n}" for n in range(_PAGE)], 20)
                taken.append((time.perf_counter() - begun) * 1000)
        print(f"  {f'the last 20 runs of {_PAGE} pipelines':<36} {spread(taken, 1)} ms", flush=True)
    finally:
        await reader.close()


def fill(db: sqlite3.Connection, runs: int, pipelines: int, begin_ms: int = _BEGIN_MS) -> None:
    """Add runs that have ended, with one task each, one a minute, of `pipeline-0` and so on in turn."""
    chance = random.Random(1)
    weights = [50, 4, 30, 15] + [1] * (len(Starter) - 4)
    for number in range(runs):
        at = begin_ms + number * 60_000
        starter = chance.choices(list(Starter), weights)[0]
        state = chance.choices(["succeeded", "failed", "cancelled", "lost"], [960, 35, 4, 1])[0]
        run = {
            "id": ids.make_id(at, chance.randbytes(10)),
            "project": "default",
            "number": number,
            "owner": "ada",
            "name": f"pipeline-{number % pipelines}",
            "started_by": codec.to_json(Trigger, Trigger(kind=starter)),
            "state": state,
            "reason": "",
            "priority": 0,
            "queue": "default",
            "concurrency_limit": 0,
            "notes": "[]",
            "is_pinned": 0,
            "output_dropped_reason": "",
            "created_at": at,
            "started_at": at,
            "finished_at": at + 60_000,
            "plan": _PLAN,
            "source": "",
        }
        task = {
            "run_id": run["id"],
            "position": 0,
            "name": "main",
            "state": state,
            "reason": "",
            "needs": "[]",
            "run_when": "success",
            "is_skip_planned": 0,
            "has_volumes": 0,
            "demand": "{}",
            "cpus_milli": 0,
            "memory_bytes": 0,
            "gpus": 0,
            "ready_at": at,
            "attempts": 1,
            "failures": "{}",
            "spec": "{}",
        }
        for table, row in (("run", run), ("task", task)):
            marks = ", ".join("?" * len(row))
            db.execute(f"INSERT INTO {table} ({', '.join(row)}) VALUES ({marks})", tuple(row.values()))
    names = [(f"pipeline-{number}",) for number in range(pipelines)]
    db.executemany("INSERT INTO pipeline (project, name, last_number) VALUES ('default', ?, 0)", names)

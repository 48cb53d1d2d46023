"""How long a master takes for the statistics of pipelines, with a hundred runs and with a hundred thousand."""

from __future__ import annotations

import json
import sqlite3
import time
from functools import partial
from pathlib import Path

from benches.console_lists import fill
from benches.contestants import Work, definition_of
from benches.groups import TOKEN, Pistage, free_ports, running
from benches.load import ask, request
from benches.rounds import in_turn, show, timed
from pistage.core import codec
from pistage.core.definition import make_plan
from pistage.core.plans.plan import Task
from pistage.master import recovery

_STATES = {100: 3, 100_000: 200}  # runs, and of how many pipelines; each has more than the 30 that are looked at
_ROUNDS, _LAST = 15, 30
_WORK = Work("three", steps=3)
_TASKS = """
UPDATE task SET attempt_id = run_id, started_at = ready_at, finished_at = ready_at + 60000, spec = ?
"""
_STEPS = """
INSERT INTO step (attempt_id, id, state, reason, container, started_at, finished_at, cpu_ms, memory_bytes)
SELECT attempt_id, ids.value, state, '', '', started_at, started_at + 6000, 5000, 50000000
FROM task CROSS JOIN json_each(?) AS ids
"""


async def statistics(directory: Path) -> None:
    """Answers of the same size from both masters, and a full page from the larger."""
    empty = Pistage(directory / "empty", free_ports(1), nodes=1)
    async with running(empty):
        (state,) = empty.directory.glob("0/state/*/state.db")
    masters = {f"{runs:,} runs": _filled(directory / str(runs), state, runs) for runs in _STATES}
    async with running(*masters.values()):
        for title, path, asked in (
            ("the statistics of 3 pipelines", "?limit=3", masters),
            ("of one, with its task and its steps", "/pipeline-0", masters),
            ("a page of 50 pipelines", "", dict([list(masters.items())[-1]])),
        ):
            raw = request("GET", f"/api/v1/statistics{path}", token=TOKEN)
            calls = {name: partial(timed, partial(ask, master.urls[0], raw)) for name, master in asked.items()}
            for master in asked.values():
                answer = json.loads(await ask(master.urls[0], raw))
                assert {len(one["runs"]) for one in answer.get("items", [answer])} == {_LAST}, answer
                assert "items" in answer or len(answer["slowest_steps"]) == _WORK.steps, answer
            show(title, "ms", await in_turn(calls, _ROUNDS), scale=1000)


def _filled(directory: Path, state: Path, runs: int) -> Pistage:
    """A master that is restored from an empty state, with the runs written into it: to run them would take minutes."""
    (task,) = make_plan(definition_of(_WORK), actions=lambda _: None).plan.tasks

    def add_runs(db: sqlite3.Connection) -> None:
        db.execute("PRAGMA cache_size = -500000")
        fill(db, runs, _STATES[runs], round(time.time() * 1000) - (runs + 1) * 60_000)
        db.execute(_TASKS, (codec.to_json(Task, task),))
        db.execute(_STEPS, (json.dumps([step.id for step in task.steps()]),))

    master = Pistage(directory, free_ports(1), nodes=1)
    (data_dir := directory / "0").mkdir()
    with recovery.hold(data_dir):
        recovery.restore(data_dir, state, master.urls[0], fill=add_runs)
    return master

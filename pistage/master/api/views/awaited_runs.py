"""Converts the runs that tasks waited for to their API form, and warns about those that were replaced afterwards.

A task can wait for scheduled runs of other pipelines. For example, a report may wait for the run of `import` for May 1.
When that run lets the task start, it becomes one of the task's "accepted" runs. It is "replaced" if `import` is later
run again for May 1, or if a backfill (a series of runs for past dates) is going to do so.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.api_types.runs import AwaitedRun, Task
from pistage.core import codec
from pistage.core.plans.plan import PlanWarning
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import retry_queries, wait_queries
from pistage.master.triggers.accepted_runs import AcceptedRun, load_ended_waits

#: If several tasks in a response have accepted runs, they share this limit equally. A single task shows all its runs.
_SHOWN_MAX: Final = 5_000
_NAMED_MAX: Final = 3


async def add_awaited_runs(snapshot: Snapshot, run: Row, tasks: Sequence[Task]) -> list[PlanWarning]:
    """Add the accepted runs to the tasks that have any. Return a warning if some of those have been replaced."""
    waits = await load_ended_waits(snapshot, run["id"])
    waiting = [task for task in tasks if task["name"] in waits]
    for task in waiting:
        accepted = waits[task["name"]].runs
        shown = accepted if len(waiting) == 1 else accepted[: _SHOWN_MAX // len(waiting)]
        task["awaited_runs"] = await _views(snapshot, shown)
        task["awaited_runs_left_out"] = len(accepted) - len(shown)
    outdated = next((name for name, wait in waits.items() if wait.replaced), None)
    return [] if outdated is None else [await _warning(snapshot, run, outdated, waits[outdated].replaced)]


async def _views(snapshot: Snapshot, accepted: Sequence[AcceptedRun]) -> list[AwaitedRun]:
    rows = await wait_queries.runs_by_id(snapshot, [one.run_id for one in accepted])
    return [_view(one, rows.get(one.run_id)) for one in accepted]


def _view(accepted: AcceptedRun, row: Row | None) -> AwaitedRun:
    time: ScheduledTime | None = None
    if row:
        time = codec.from_json_or_none(ScheduledTime, row["scheduled"] or "")
    return {
        "id": accepted.run_id,
        "pipeline": accepted.pipeline,
        "number": row["number"] if row else None,
        "date": time.date if time else None,
        "is_replaced": accepted.is_replaced,
    }


async def _warning(snapshot: Snapshot, run: Row, task: str, replaced: Sequence[AcceptedRun]) -> PlanWarning:
    pipelines = list(dict.fromkeys(one.pipeline for one in replaced))
    named = ", ".join(pipelines[:_NAMED_MAX])
    if len(pipelines) > _NAMED_MAX:
        named += ", …"
    message = f"the task {task!r} accepted results of {named} that a newer run or a running backfill replaces"
    hint = None
    if not await retry_queries.load_rival_refusal(snapshot, run["id"]):
        title = shlex.quote(f"{run['name']}#{run['number']}")
        hint = f"to use the new results, run `pistage retry {title} --from {shlex.quote(task)}`"
    return PlanWarning(code="replaced-input", message=message, hint=hint)

"""Finds what has become outdated in a run that is about to be retried.

A retry uses the plan of the original run, but three things may have changed since:

- A task waited for a run of another pipeline, say `extract#7`, and `extract#8` has since replaced that run. The task is
  marked, so that the retry repeats it.
- A newer run exists for the same scheduled time, or another retry is unfinished. The retry is refused.
- An action that the run uses has a newer version. The retry gets a warning.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core.plans.plan import PlanWarning
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import retry_queries, run_queries
from pistage.master.state.queries.run_queries import RunToRetry
from pistage.master.triggers.accepted_runs import load_ended_waits
from pistage.value import replace

_NEWER_ACTION: Final = "newer-action"
_NAMED_MAX: Final = 5


async def load_run_to_retry(snapshot: Snapshot, run_id: str) -> RunToRetry:
    """Load a run's tasks, and mark each task that waited for a run which has since been replaced.

    No task of a rollback is marked, because a rollback must deploy with its original inputs.
    """
    ended = await run_queries.run_to_retry(snapshot, run_id)
    if ended.rollback_task:
        return ended
    waits = await load_ended_waits(snapshot, run_id)
    outdated = {name for name, wait in waits.items() if wait.replaced}
    return replace(ended, tasks=tuple(replace(task, has_replaced_runs=task.name in outdated) for task in ended.tasks))


async def refuse_if_rivalled(snapshot: Snapshot, run_id: str) -> None:
    """Raise PistageError `conflict` if another run forbids a retry of a run."""
    if refusal := await retry_queries.load_rival_refusal(snapshot, run_id):
        raise refusal


async def retry_warnings(snapshot: Snapshot, run_id: str) -> tuple[PlanWarning, ...]:
    """Return the warnings for a retry of a run."""
    warnings = []
    if actions := await retry_queries.newer_actions(snapshot, run_id):
        named = ", ".join(f"{name!r} (version {version})" for name, version in actions[:_NAMED_MAX])
        more = f" and {len(actions) - _NAMED_MAX} more" if len(actions) > _NAMED_MAX else ""
        subject = "an action that has a newer version" if len(actions) == 1 else "actions that have newer versions"
        message = f"this retry uses the old code of {subject}: {named}{more}"
        warnings.append(PlanWarning(code=_NEWER_ACTION, message=message, hint="start a new run to use the new code"))
    return tuple(warnings)


async def stored_retry_warnings(snapshot: Snapshot, run_id: str) -> list[PlanWarning]:
    """Return the warnings that a retry was created with."""
    head = await run_queries.head(snapshot, run_id)
    stored: tuple[PlanWarning, ...] = codec.from_json(tuple[PlanWarning, ...], head["warnings"])
    return [one for one in stored if one.code == _NEWER_ACTION]

"""Adds facts about its deployments to the API view of a run.

These are whether the run is a rollback, and how a user can let a task deploy to a paused or frozen environment.
"""

from __future__ import annotations

from sqlite3 import Row
from typing import Any, Final

from pistage.api_types.explanations import AdvisedFact
from pistage.api_types.runs import Run, Task
from pistage.core.reason_sentences import pause_sentence
from pistage.core.reasons import ReasonCode
from pistage.core.repositories.environments import PauseKind
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories.deployment_queries import deployments_of_run
from pistage.remedies import RemedyCode

_PAUSE_CODES: Final = (ReasonCode.ENVIRONMENT_PAUSED, ReasonCode.ENVIRONMENT_FROZEN)


async def add_deployment_facts(snapshot: Snapshot, head: Row, run: Run) -> None:
    """Update the view `run` in place. `head` is the run's database row.

    Set `run["is_rollback"]` if the run is a rollback. For each task that waits for a paused or frozen environment, set
    `task["cause"]["problem"]` to an explanation and a remedy.
    """
    paused = {task["name"]: task for task in run["tasks"] if task["cause"] and task["cause"]["code"] in _PAUSE_CODES}
    if not paused and head["retry_of"] is None:  # a rollback is always a retry of an earlier run
        return
    for deployment in await deployments_of_run(snapshot, head["id"]):
        if deployment["is_rollback"]:
            run["is_rollback"] = True
        task = paused.get(deployment["task"])
        if task is None:
            continue
        cause = task["cause"]
        if cause:
            cause["problem"] = _problem_of(task, cause, deployment)


def _problem_of(task: Task, cause: dict[str, Any], deployment: Row) -> AdvisedFact:
    """Explain why a task's environment is paused, with the remedy that lets this run deploy anyway."""
    kinds = cause.get("pauses", [PauseKind.FREEZE])  # the cause `ENVIRONMENT_FROZEN` has no list of pauses
    is_frozen = cause["code"] == ReasonCode.ENVIRONMENT_FROZEN
    detail = task["reason"] if is_frozen else pause_sentence(deployment["environment"], kinds)
    if PauseKind.LOST in kinds:
        detail += "; check that nothing is still deploying"
    remedy = RemedyCode.LET_THROUGH.of(
        environment=deployment["environment"],
        repository=deployment["scope"],
        run_id=deployment["run_id"],
        needs_admin=any(PauseKind(kind).needs_admin for kind in kinds),
    )
    return {"detail": detail, "hint": remedy.hint, "remedy": remedy.as_json()}

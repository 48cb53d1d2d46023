"""Placeholder plans for a schedule, webhook or other trigger whose pipeline cannot be planned.

A run with such a plan fails without starting. Users thus see the failure in the list of runs, and notifications are
sent.
"""

from __future__ import annotations

import asyncio

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.definition import name_and_notify
from pistage.core.plans.plan import Plan
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.stored_warnings import errors_in
from pistage.master.state.queries import run_queries


async def plan_for(
    refusal: PistageError, submission: Submission, *, project: str, name: str, planner: Planner, replica: Replica
) -> Plan | None:
    """Build a placeholder plan for a pipeline that could not be planned, so that users see a failed run.

    The run fails with the error `refusal`. It is named after the pipeline file, or else the action, or else `name`. If
    the pipeline file no longer exists, the notification settings of the pipeline's last run are used.

    Returns None while some master is too old to support such plans.
    """
    if replica.command_version == versions.FIRST:
        return None
    text = await _pipeline_text(submission, project, planner)
    name_in_file, notify = (None, ()) if text is None else await asyncio.to_thread(name_and_notify, text)
    run_name = (name_in_file or submission.action or name)[: limits.NAME_CHARS_MAX]
    if text is None:
        async with replica.reader.single() as snapshot:
            notify = await run_queries.last_notify(snapshot, project, run_name)
    reason = str(refusal)[: limits.REASON_CHARS_MAX]
    plan = Plan(name=run_name, dialect="pistages", tasks=(), notify=notify, refusal=reason)
    return planner.with_errors(plan, errors_in(refusal))


def plan_instead_of(plan: Plan, refusal: PistageError, replica: Replica) -> Plan | None:
    """Return a replacement for a plan that the state machine rejected.

    Its run fails at once with the error `refusal`, which makes the problem visible.

    Returns None while some master is too old to support such plans.
    """
    if replica.command_version == versions.FIRST:
        return None
    return plan.refused(str(refusal)[: limits.REASON_CHARS_MAX])


async def _pipeline_text(submission: Submission, project: str, planner: Planner) -> str | None:
    """Return the text of the submission's pipeline file, or None if it names an action that cannot be found."""
    if submission.action is None:
        return submission.text
    try:
        return (await planner.find_action(submission.action, project)).text
    except PistageError:
        return None

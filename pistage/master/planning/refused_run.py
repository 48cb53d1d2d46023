"""Plans that stand for a refusal: what a schedule, a webhook or another trigger runs if no real plan can be made.

A run of such a plan has failed before it began. So people find the failure among the runs, and receivers get a notice.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.definition import name_and_notify
from pistage.core.plans.plan import Plan
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import Planner, Submission
from pistage.master.state.queries import run_queries


async def plan_for(
    refusal: PistageError, submission: Submission, *, project: str, name: str, planner: Planner, replica: Replica
) -> Plan | None:
    """The plan of a run that failed because of `refusal`; None while a master is too old for such plans.

    Its name is that of the definition, else of the action, else `name`. If the definition is gone, the notices go where
    those of its last run went.
    """
    if replica.command_version == versions.FIRST:
        return None
    text: str | bytes | None = submission.text
    if submission.action is not None:
        text = None
        with suppress(PistageError):
            text = (await planner.find_action(submission.action, project)).text
    own, notify = (None, ()) if text is None else await asyncio.to_thread(name_and_notify, text)
    name = (own or submission.action or name)[: limits.NAME_CHARS_MAX]
    if text is None:
        async with replica.reader.single() as snapshot:
            notify = await run_queries.last_notify(snapshot, project, name)
    return Plan(name=name, dialect="pistages", tasks=(), notify=notify, refusal=str(refusal)[: limits.REASON_CHARS_MAX])


def plan_instead_of(plan: Plan, refusal: PistageError, replica: Replica) -> Plan | None:
    """The plan that replaces `plan` if the state refuses it; None while a master is too old for such plans."""
    if replica.command_version == versions.FIRST:
        return None
    return plan.refused(str(refusal)[: limits.REASON_CHARS_MAX])

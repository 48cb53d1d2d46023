"""Downstream triggers: the leader starts runs when other runs finish, according to `after` rules.

The state machine decides which rules are due. This trigger plans their runs and proposes them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import AfterFire, FireAfters
from pistage.core.definition.templates.upstream_values import may_read_upstream
from pistage.core.machine.runs.due_afters import UNREADABLE
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.trigger_settings import AfterRule
from pistage.core.values.parameters import from_stored
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.planning import refused_run
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.runtime_expressions import values_of_tasks
from pistage.master.state.queries import after_queries
from pistage.value import Frozen, replace

log = logging.getLogger(__name__)

_COMMAND_TASKS_MAX: Final = 5_000  # tasks in all the runs that one Raft command creates


class _Due(Frozen, kw_only=False):
    """A pipeline's `after` trigger that is ready to start runs, with the finished upstream runs that it is responding
    to.
    """

    after_id: str
    fence: int  # identifies the rule's version, so that the state machine notices a change
    project: str
    definition: str
    rule: AfterRule | None  # None if its row cannot be read
    runs: tuple[str, ...]  # ids of the upstream runs, in the order in which they finished
    time: ScheduledTime | None = None  # their logical date, which the downstream runs inherit
    is_untrusted: bool = False  # inherited too


class AfterRunsTrigger:
    """Starts pipelines that use `after` to run when another pipeline's run finishes.

    Run `serve` while this master is the leader.

    If the leader changes, the new leader starts the runs that are still outstanding.
    """

    def __init__(self, replica: Replica, planner: Planner, *, refuse_unless_space: Callable[[], None]) -> None:
        self._replica = replica
        self._planner = planner
        self._refuse_unless_space = refuse_unless_space
        self._work = DueWork(
            replica,
            self._fire_due,
            is_new=lambda outcome: outcome.has_due_afters,
            waiting="downstream runs are delayed",
        )

    async def serve(self) -> None:
        """Start downstream runs as the runs that they follow finish, until cancelled."""
        await self._work.serve()

    async def _fire_due(self) -> bool:
        due = await self._due()
        for one in due:
            async with self._replica.reader.single() as snapshot:
                source = await after_queries.source_of(snapshot, one.after_id)
            # The downstream runs share one plan, unless the pipeline reads `.after`, the values of its upstream run.
            groups = [(run_id,) for run_id in one.runs] if may_read_upstream(source) else [one.runs]
            for runs in groups:
                await self._fire(replace(one, runs=runs), source)
        return bool(due)

    async def _due(self) -> list[_Due]:
        """Return the oldest finished runs for which an `after` rule has not started its downstream run yet, grouped by
        rule.
        """
        async with self._replica.reader.snapshot() as snapshot:
            due = await after_queries.due_runs(snapshot, limits.AFTERS_AT_ONCE)
        found = []
        for row, runs, scheduled in due:
            rule: AfterRule | None = codec.from_json_or_none(AfterRule, row["spec"])
            time: ScheduledTime | None = codec.from_json_or_none(ScheduledTime, scheduled) if scheduled else None
            if time is not None:  # downstream runs do not count as results of the upstream schedule
                time = replace(time, schedule_id="", nominal=None)
            found.append(
                _Due(
                    after_id=row["id"],
                    fence=row["fence"],
                    project=row["project"],
                    definition=row["definition"],
                    rule=rule,
                    runs=runs,
                    time=time,
                    is_untrusted=bool(row["is_untrusted"]),
                )
            )
        return found

    async def _fire(self, due: _Due, source: str) -> None:
        """Start one downstream run for each upstream run in `due.runs`. `source` is the downstream pipeline file."""
        self._refuse_unless_space()
        plan = await self._plan(due, source)
        command = FireAfters(after_id=due.after_id, fence=due.fence, fires=())
        if isinstance(plan, PistageError):
            await self._propose(replace(command, reason=str(plan)), due.runs)
            return
        command = replace(command, plan=plan if due.time is None else plan.for_time(due.time))
        at_once = max(1, _COMMAND_TASKS_MAX // max(1, len(plan.tasks)))
        for start in range(0, len(due.runs), at_once):
            batch = due.runs[start : start + at_once]
            try:
                await self._propose(command, batch)
            except PistageError as refusal:
                if refusal.code in TRANSIENT_CODES:
                    raise
                # A command that the state machine rejects must not be retried forever, or delay the others. Propose
                # runs that only fail with the error instead.
                log.error("after=%s: %s", due.definition, refusal)
                refused = refused_run.plan_instead_of(plan, refusal, self._replica)
                instead = replace(command, plan=refused, reason=str(refusal))
                await self._propose(instead, batch)

    async def _plan(self, due: _Due, source: str) -> Plan | PistageError:
        """Return the plan of the downstream pipeline.

        If planning fails, return a placeholder plan whose run fails, or the error if no such plan can be made.
        """
        if due.rule is None:
            return PistageError(Code.INTERNAL, UNREADABLE)
        submission = Submission(
            text=source,
            action=None,
            parameters=from_stored(due.rule.parameters, due.rule.written),
            names_secrets=True,
            has_untrusted_trigger=due.is_untrusted,
        )
        if may_read_upstream(source):
            try:
                submission = replace(submission, upstream=await self._load_upstream(due.runs[0]))
            except PistageError as error:
                if error.code in TRANSIENT_CODES:
                    raise
                return await self._failing_plan(due, submission, error)
        found = await self._planner.plan_unattended(replace(submission, scheduled=due.time), due.project)
        if isinstance(found, PistageError):
            return await self._failing_plan(due, submission, found)
        planned, _text = found
        return planned.plan

    async def _failing_plan(self, due: _Due, submission: Submission, refusal: PistageError) -> Plan | PistageError:
        """Return a placeholder plan whose run fails with `refusal`, or `refusal` itself if there can be none."""
        placeholder = await refused_run.plan_for(
            refusal, submission, project=due.project, name=due.definition, planner=self._planner, replica=self._replica
        )
        return refusal if placeholder is None else placeholder

    async def _load_upstream(self, run_id: str) -> dict[str, Any]:
        """Load the upstream run's values, which the downstream pipeline's templates read as `.after`."""
        async with self._replica.reader.snapshot() as snapshot:
            run, tasks = await after_queries.upstream(snapshot, run_id)
        return {
            "run": run_id,
            "pipeline": run["name"],
            "number": run["number"],
            "state": run["state"],
            "with": codec.from_json(Plan, run["plan"]).parameters,
            "tasks": await asyncio.to_thread(values_of_tasks, tasks),
        }

    async def _propose(self, command: FireAfters, runs: Sequence[str]) -> None:
        fires = tuple(AfterFire(after_run=run_id, run_id=wire.new_id()) for run_id in runs)
        await self._replica.propose(replace(command, fires=fires))

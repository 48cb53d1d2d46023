"""Plans the runs of cron schedules, and caches the plans that stay the same from one occurrence to the next."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from pistage.core import codec, limits
from pistage.core.commands import FirePlan
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.values.parameters import from_stored
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning import commits, refused_run
from pistage.master.planning.planner import Planner, Submission
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import EnabledSchedule
from pistage.value import Frozen, replace

_PLANS_BYTES_MAX: Final = 64 * limits.MIB  # size of the plan cache


class SizedPlan(Frozen, kw_only=False):
    """A schedule's plan with its encoded size, which counts towards the size limit of a Raft command.

    `fire_plan` is the form that the command carries: the run's plan, with the text of the pipeline file unless that
    text is already stored with the schedule.
    """

    fire_plan: FirePlan
    size: int

    @property
    def run_plan(self) -> Plan:
        return self.fire_plan.plan

    def with_run_plan(self, plan: Plan) -> SizedPlan:
        return replace(self, fire_plan=replace(self.fire_plan, plan=plan))


class SchedulePlanner:
    """Plans the runs of schedules for `CronTrigger`."""

    def __init__(self, replica: Replica, planner: Planner) -> None:
        self._replica = replica
        self._planner = planner
        self._cache = _PlanCache()

    def forget_plans(self) -> None:
        """Discard the cached plans, because an action may have changed."""
        # The cache is replaced instead of cleared, so that a plan which is still being built goes into the old one.
        self._cache = _PlanCache()

    async def plan(
        self, stored: EnabledSchedule, time: ScheduledTime, refresh: commits.Refresh | None = None
    ) -> SizedPlan | PistageError:
        """Plan a schedule's run for `time`. If that fails, return the plan of a failed run, or else the error.

        `refresh` polls the repository for new commits first, if the schedule is defined in one.
        """
        if stored.file is not None:
            return await self._plan_file(stored, time, refresh)
        cache = self._cache
        key = f"{self._replica.command_version} {plan_key_of(stored)}"  # upgrades change plans
        if (sized := cache.get(key)) is not None:
            return sized
        async with self._replica.reader.single() as snapshot:
            source = await schedule_queries.source_of(snapshot, stored.id)
        submission = Submission(
            source,
            stored.action,
            from_stored(stored.schedule.parameters, stored.schedule.written),  # `written` keeps spellings such as 3.10
            stored.start_node,
            names_secrets=True,  # the schedule's owner set the parameters, so they may reference stored secrets
            scheduled=time,
        )
        result = await self._planner.plan_unattended(submission, stored.project)
        if isinstance(result, PistageError):
            refused = await refused_run.plan_for(
                result,
                submission,
                project=stored.project,
                name=stored.name,
                planner=self._planner,
                replica=self._replica,
            )
            return result if refused is None else SizedPlan(FirePlan(plan=refused), len(codec.to_json(Plan, refused)))
        planned, text = result
        plan = FirePlan(plan=planned.plan, source=text if stored.action is not None else "")
        sized = SizedPlan(plan, len(codec.to_json(Plan, planned.plan)) + len(plan.source))
        # Cache the plan only if it will still be right for the next occurrence.
        has_secret_values = bool(planned.secrets)  # these are stored only while a run refers to them
        has_logical_date = planned.plan.scheduled is not None
        calls_repository = any(pin.commit for pin in planned.plan.pins)  # it may get new commits
        depends_on_existing_secrets = planned.has_optional_secrets
        if not (has_secret_values or has_logical_date or calls_repository or depends_on_existing_secrets):
            cache.keep(key, sized)
        return sized

    async def _plan_file(
        self, stored: EnabledSchedule, time: ScheduledTime, refresh: commits.Refresh | None
    ) -> SizedPlan | PistageError:
        """Plan a run of a cron schedule that is defined in a repository's pipeline file.

        The plan is not cached, because it depends on the latest commit, which changes with every push.
        """
        refusal = await commits.refusal_of_schedule(self._replica, stored.id, refresh)
        async with self._replica.reader.single() as snapshot:
            commit = await schedule_queries.commit_of(snapshot, stored.id)
        if commit is None:
            return PistageError(Code.NOT_FOUND, "it was removed from its repository")
        parameters = from_stored(stored.schedule.parameters, stored.schedule.written)
        submission = replace(commits.scheduled_submission(commit, parameters), scheduled=time)
        plan = await commits.plan_of(self._planner, submission, stored.project)
        plan = plan.refused(refusal) if refusal else plan
        size = len(codec.to_json(Plan, plan)) + len(submission.text)
        return SizedPlan(FirePlan(plan=plan, source=submission.text), size)


def plan_key_of(stored: EnabledSchedule) -> str:
    """Return a key that is equal for schedules that can share a plan. A schedule of a repository shares with none."""
    if stored.file is not None:
        return stored.id
    parameters = codec.canonical_json(stored.schedule.parameters)
    written = stored.schedule.written
    return codec.canonical_json([stored.project, stored.action, stored.sha256, stored.start_node, parameters, written])


class _PlanCache:
    """An LRU cache of plans, because most schedules run the same plan every time."""

    def __init__(self) -> None:
        self._plans: OrderedDict[str, SizedPlan] = OrderedDict()
        self._size = 0

    def get(self, key: str) -> SizedPlan | None:
        """Return the cached plan for a key, or None."""
        if (sized := self._plans.get(key)) is not None:
            self._plans.move_to_end(key)
        return sized

    def keep(self, key: str, sized: SizedPlan) -> None:
        """Cache a plan, and evict the least recently used plans above the size limit."""
        if key in self._plans:
            return
        self._plans[key] = sized
        self._size += len(key) + sized.size
        while self._size > _PLANS_BYTES_MAX:
            oldest_key, oldest = self._plans.popitem(last=False)
            self._size -= len(oldest_key) + oldest.size

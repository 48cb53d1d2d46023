"""The cron trigger: the leader starts the runs of schedules when they are due, batching many into one Raft command.

Every occurrence of a schedule ("fire" in identifiers) is decided exactly once: it starts a run, or is recorded as
missed, skipped or failed. An occurrence is identified by its `nominal` time: its scheduled time without jitter.

A `Fire` is such a decision. It covers one occurrence, or the range from `nominal` to `until`. Its `after` is the last
occurrence that was decided before it, which lets the state machine check that none is left out. Its `fence` must match
the schedule's latest change, so that a decision about an outdated schedule has no effect.

A run's logical date is the date that the run is for, and its `Period` is that date with the time interval that the run
covers. A schedule's `Timeline` knows which periods already have a run. `regular_period` returns the period of an
ordinary occurrence, as opposed to a backfill, or None if other runs already cover it.

`CronTrigger._fire_due` takes the due schedules through these stages:

1. A schedule's `Timer` returns its `DueOccurrences`: the nominal times to run (`fires`), and those that were `missed`.
2. `_plan_each` builds one plan for each schedule.
3. `_decide` turns the occurrences into `Fire` decisions, gives each its logical date, and proposes them in batches.
4. Once a batch is applied, `_on_applied` reports its schedules as changed. They are reloaded with their next due time.

In this module, `about` is a schedule as stored. `sized` is the plan for its run, or the error that prevented planning.
`sized.plan` is a `FirePlan`, which the Raft command carries, and `sized.run_plan` is the `Plan` in it. `Fire.plan` is
only an index into the command's plans. A plan with a `refusal` creates a run that fails at once, which is how users are
told of an error.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from pistage import wire
from pistage.background import wait_at_most
from pistage.core import codec, limits
from pistage.core.commands import Fire, FirePlan, FireSchedules, versions
from pistage.core.cron import CatchUp, CronError, DueOccurrences, MissedOccurrences, Timer, days
from pistage.core.cron.schedules import LATE_MS, default_bounds
from pistage.core.cron.timeline import Period, Timeline
from pistage.core.machine import Outcome
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import without_date
from pistage.core.values.parameters import from_stored
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.due_work import wait_after
from pistage.master.consensus.replica import Replica
from pistage.master.planning import commits, refused_run
from pistage.master.planning.planner import Planner, Submission
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import EnabledSchedule
from pistage.master.state.timestamps import rfc3339
from pistage.master.triggers.backlog import Backlog
from pistage.value import Frozen, Mutable, field, replace
from pistage.wire import clock

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 1.0  # wake up regularly, because the clock may be adjusted
_ROOM_CHECK_EVERY_MS: Final = 5_000  # for occurrences that wait for room in their concurrency group
_PLANS_BYTES_MAX: Final = 64 * limits.MIB  # size of the plan cache
_COMMAND_BYTES_MAX: Final = 2 * limits.MIB
_COMMAND_TASKS_MAX: Final = 5_000
_COVERED: Final = "this date has already run under an earlier cron expression or time zone"


class _Entry(Mutable, kw_only=False):
    """An enabled schedule and when to process it next. `due_at` is None while it is not in the heap of due times."""

    about: EnabledSchedule
    timer: Timer
    due_at: int | None


class _SizedPlan(Frozen, kw_only=False):
    """A schedule's plan with its encoded size, which counts towards the size limit of a Raft command.

    `plan.source` holds the text of the pipeline file, unless that text is already stored with the schedule.
    """

    plan: FirePlan
    size: int

    @property
    def run_plan(self) -> Plan:
        return self.plan.plan

    def with_plan(self, plan: Plan) -> _SizedPlan:
        return replace(self, plan=replace(self.plan, plan=plan))


class _Batch(Mutable, kw_only=False):
    """A batch of scheduled runs that are started with one Raft command.

    Each plan is included once, however many of the runs use it.
    """

    plans: list[FirePlan] = field(default_factory=list)
    fires: list[Fire] = field(default_factory=list)
    size: int = 0
    tasks: int = 0

    def add(self, fire: Fire, made: _SizedPlan | None) -> None:
        """Add one occurrence of a cron schedule to the batch of runs to start.

        `fire` describes the occurrence, and `made` is the plan for its run. If `made` is None, the occurrence is only
        recorded, and no run is started.
        """
        if made is None:
            self.fires.append(fire)
            return
        self.fires.append(replace(fire, plan=self._include_plan(made)))
        self.tasks += len(made.run_plan.tasks)

    def _include_plan(self, sized: _SizedPlan) -> int:
        """Add a plan unless the batch already has it, and return its index in `plans`."""
        for index, plan in enumerate(self.plans):
            if plan is sized.plan:
                return index
        self.plans.append(sized.plan)
        self.size += sized.size
        return len(self.plans) - 1

    def has_room(self, made: _SizedPlan | None) -> bool:
        """Return whether the batch can take one more scheduled run and still be sent as one Raft command.

        `made` is the plan of that run, if there is one.
        """
        if not self.fires:  # an empty batch takes any run, however large
            return True
        size, tasks = (0, 0) if made is None else (made.size, len(made.run_plan.tasks))
        return (
            len(self.fires) < limits.FIRES_AT_ONCE
            and self.size + size <= _COMMAND_BYTES_MAX
            and self.tasks + tasks <= _COMMAND_TASKS_MAX
        )

    def part(self, fires: Sequence[Fire]) -> _Batch:
        """Return a smaller batch that contains only the scheduled runs in `fires`, and the plans that they use."""
        numbers = sorted({fire.plan for fire in fires if fire.plan is not None})
        renumbered = {old: new for new, old in enumerate(numbers)}
        kept = [fire if fire.plan is None else replace(fire, plan=renumbered[fire.plan]) for fire in fires]
        return _Batch(plans=[self.plans[number] for number in numbers], fires=kept)


class CronTrigger:
    """Starts the runs of cron schedules. Run `serve` while this master is the leader.

    After a leader change, the new leader continues after the last decided occurrence of each schedule.

    `refresh` polls a repository for new commits. It is called when a schedule of that repository is due, but not again
    when the plan is rebuilt for another date.
    """

    def __init__(
        self,
        replica: Replica,
        planner: Planner,
        *,
        refuse_unless_space: Callable[[], None],
        now_ms: Callable[[], int] = wire.now_ms,
        boottime_ms: Callable[[], int] = clock.boottime_ms,
        refresh: commits.Refresh | None = None,
    ) -> None:
        self._refresh = refresh
        self._replica = replica
        self._planner = planner
        self._refuse_unless_space = refuse_unless_space
        #: Uses this machine's clock rather than Raft log time. Log time never goes back, so after one leader whose
        #: clock was hours ahead, every schedule would run hours early.
        self._now_ms = now_ms
        self._boottime_ms = boottime_ms
        self._clock_base = 0  # boot time by the wall clock; changes only when the clock is adjusted
        self._clock_jumped_to = 0  # the time to which the clock was last set forward, or 0 if it never was
        self._entries: dict[str, _Entry] = {}
        self._queue: list[tuple[int, str]] = []  # a heap of due times and schedule ids; may have outdated items
        self._changed: set[str] = set()
        self._has_new = asyncio.Event()
        self._plan_cache = _PlanCache()
        self._leader_since = 0  # when this master became the leader, in milliseconds UTC
        self._is_serving = False
        replica.on_applied(self._on_applied)

    def _on_applied(self, outcome: Outcome) -> None:
        # A changed action may invalidate cached plans. Replace the cache instead of clearing it, so that a plan which
        # is still being built goes into the old one.
        if outcome.has_new_actions:
            self._plan_cache = _PlanCache()
        if self._is_serving and outcome.schedules:
            self._changed.update(outcome.schedules)
            self._has_new.set()

    async def serve(self) -> None:
        """Start the runs of cron schedules when their scheduled times arrive, until cancelled."""
        self._entries.clear()
        self._queue.clear()
        self._changed.clear()
        self._plan_cache = _PlanCache()  # actions may have changed under another leader
        self._is_serving = True
        self._leader_since = self._now_ms()
        self._clock_base = self._leader_since - self._boottime_ms()
        self._clock_jumped_to = 0
        try:
            async with self._replica.reader.snapshot() as snapshot:
                schedules = await schedule_queries.enabled(snapshot)
            await self._add(schedules)
            while True:
                self._has_new.clear()
                await self._reload_changed()
                try:
                    if not await self._fire_due():
                        await self._wait()
                except PistageError as refusal:
                    await wait_after(refusal, "scheduled runs are delayed")
        finally:
            self._is_serving = False

    async def _wait(self) -> None:
        if not self._queue:
            await self._has_new.wait()
            return
        due_at, _ = self._queue[0]
        left_s = min(_CHECK_EVERY_S, (due_at - self._now_ms()) / 1000)
        if left_s > 0:
            await wait_at_most(self._has_new, left_s)

    # --- schedules --------------------------------------------------------------------------------------------

    async def _reload_changed(self) -> None:
        if not self._changed:
            return
        changed, self._changed = self._changed, set()
        async with self._replica.reader.single() as snapshot:
            schedules = await schedule_queries.enabled_among(snapshot, changed)
        for schedule_id in changed:
            self._entries.pop(schedule_id, None)
        await self._add(schedules)

    async def _add(self, schedules: Sequence[EnabledSchedule]) -> None:
        for start in range(0, len(schedules), limits.FIRES_AT_ONCE):
            for about in schedules[start : start + limits.FIRES_AT_ONCE]:
                try:
                    timer = Timer.of(about.schedule, _jitter_fraction(about.id))
                    entry = _Entry(about, timer, timer.next_due(about.decided_until))
                except CronError as error:  # the time zone is unknown on this machine
                    log.error("schedule=%s cannot be scheduled: %s", about.name, error.message)
                    continue
                except Exception:  # an internal error must not crash each leader in turn
                    log.exception("schedule=%s cannot be scheduled", about.name)
                    continue
                self._entries[about.id] = entry
                if entry.due_at is not None:
                    heapq.heappush(self._queue, (entry.due_at, about.id))
            await asyncio.sleep(0)

    # --- starting runs ---

    async def _fire_due(self) -> bool:
        """Process one batch of schedules that are due: start their runs, or record why they do not run.

        Return whether any schedule was due.
        """
        now = self._now_ms()
        self._detect_clock_jump(now)
        entries = self._due_by(now)
        if not entries:
            return False
        try:
            self._refuse_unless_space()
            # Use a thread: after days without a leader, there are many occurrences to compute.
            due = await asyncio.to_thread(
                lambda: [(entry, self._timer(entry).due(entry.about.decided_until, now)) for entry in entries]
            )
            timelines = {entry.about.id: await self._load_timeline(entry.about, now) for entry in entries}
            to_plan = [(entry, occurrences) for entry, occurrences in due if _needs_plan(occurrences)]
            plans_by_schedule = await self._plan_each(to_plan, timelines, now)
            await self._decide(due, plans_by_schedule, timelines, now)
        except BaseException:
            self._changed.update(entry.about.id for entry in entries)  # they were popped from the heap, so reload them
            raise
        return True

    async def _load_timeline(self, about: EnabledSchedule, now: int) -> Timeline:
        async with self._replica.reader.single() as snapshot:
            return await schedule_queries.load_timeline(snapshot, about.id, about.schedule, about.decided_until, now)

    def _time_of(self, about: EnabledSchedule, period: Period | None, nominal: int) -> ScheduledTime:
        """Return the logical date of the occurrence at `nominal`. `period` is None if other runs already cover it."""
        if period is None:  # the plan is needed only for its name and notification channels
            return days.time_of(about.schedule, about.id, nominal)
        masters_store_all_fields = self._replica.command_version >= versions.INTERVALS_SINCE
        return period.scheduled_time(about.id, is_stored=masters_store_all_fields)

    def _detect_clock_jump(self, now: int) -> None:
        """Record a forward jump of the wall clock, which shows as a later boot time than at the previous check."""
        base = now - self._boottime_ms()
        if base > self._clock_base + LATE_MS:
            self._clock_jumped_to = now
        self._clock_base = base

    def _timer(self, entry: _Entry) -> Timer:
        """Return the timer that computes a schedule's due occurrences.

        If the clock was set forward past some occurrences, only the last of them runs, even with `catch_up: all`. That
        setting is meant for periods without a leader, not for time that the clock jumped over.
        """
        if entry.about.decided_until >= self._clock_jumped_to or entry.timer.schedule.catch_up is not CatchUp.ALL:
            return entry.timer
        return replace(entry.timer, schedule=replace(entry.timer.schedule, catch_up=CatchUp.LAST))

    def _due_by(self, now: int) -> list[_Entry]:
        """Take one batch of due schedules off the heap, and discard outdated items on the way."""
        entries: list[_Entry] = []
        while self._queue and len(entries) < limits.FIRES_AT_ONCE:
            due_at, schedule_id = self._queue[0]
            if due_at > now:
                break
            heapq.heappop(self._queue)
            entry = self._entries.get(schedule_id)
            if entry is not None and entry.due_at == due_at:
                entry.due_at = None
                entries.append(entry)
        return entries

    async def _plan_each(
        self, due: Sequence[tuple[_Entry, DueOccurrences]], timelines: dict[str, Timeline], now: int
    ) -> dict[str, _SizedPlan | PistageError]:
        """Plan the next run of each schedule whose time has come, and return the plans by schedule id.

        If a schedule cannot be planned, the error takes the place of its plan.
        """
        by_key: dict[str, tuple[EnabledSchedule, int]] = {}  # schedules with the same key are planned only once
        for entry, occurrences in due:
            nominal = occurrences.fires[0] if occurrences.fires else now
            by_key[_key_of(entry.about)] = (entry.about, nominal)
        times = [
            (about, self._time_of(about, timelines[about.id].regular_period(at), at)) for about, at in by_key.values()
        ]
        results = await asyncio.gather(*(self._plan(about, time, self._refresh) for about, time in times))
        plans_by_key = dict(zip(by_key, results, strict=True))
        return {entry.about.id: plans_by_key[_key_of(entry.about)] for entry, _ in due}

    async def _plan(
        self, about: EnabledSchedule, time: ScheduledTime, refresh: commits.Refresh | None = None
    ) -> _SizedPlan | PistageError:
        """Plan a schedule's run for `time`. If that fails, return the plan of a failed run, or else the error."""
        if about.file is not None:
            return await self._plan_file(about, time, refresh)
        plans = self._plan_cache
        key = f"{self._replica.command_version} {_key_of(about)}"  # upgrades change plans
        if (sized := plans.get(key)) is not None:
            return sized
        async with self._replica.reader.single() as snapshot:
            source = await schedule_queries.source_of(snapshot, about.id)
        submission = Submission(
            source,
            about.action,
            from_stored(about.schedule.parameters, about.schedule.written),  # `written` keeps spellings such as 3.10
            about.start_node,
            names_secrets=True,  # the schedule's owner set the parameters, so they may reference stored secrets
            scheduled=time,
        )
        found = await self._planner.plan_unattended(submission, about.project)
        if isinstance(found, PistageError):
            refused = await refused_run.plan_for(
                found, submission, project=about.project, name=about.name, planner=self._planner, replica=self._replica
            )
            return found if refused is None else _SizedPlan(FirePlan(plan=refused), len(codec.to_json(Plan, refused)))
        planned, text = found
        plan = FirePlan(plan=planned.plan, source=text if about.action is not None else "")
        sized = _SizedPlan(plan, len(codec.to_json(Plan, planned.plan)) + len(plan.source))
        # Cache the plan only if it will still be right for the next occurrence.
        has_secret_values = bool(planned.secrets)  # these are stored only while a run refers to them
        has_logical_date = planned.plan.scheduled is not None
        calls_repository = any(pin.commit for pin in planned.plan.pins)  # it may get new commits
        depends_on_existing_secrets = planned.has_optional_secrets
        if not (has_secret_values or has_logical_date or calls_repository or depends_on_existing_secrets):
            plans.keep(key, sized)
        return sized

    async def _plan_file(
        self, about: EnabledSchedule, time: ScheduledTime, refresh: commits.Refresh | None
    ) -> _SizedPlan | PistageError:
        """Plan a run of a cron schedule that is defined in a repository's pipeline file.

        The plan is not cached, because it depends on the latest commit, which changes with every push.
        """
        refusal = await commits.refusal_of_schedule(self._replica, about.id, refresh)
        async with self._replica.reader.single() as snapshot:
            commit = await schedule_queries.commit_of(snapshot, about.id)
        if commit is None:
            return PistageError(Code.NOT_FOUND, "it was removed from its repository")
        parameters = from_stored(about.schedule.parameters, about.schedule.written)
        submission = replace(commits.scheduled_submission(commit, parameters), scheduled=time)
        plan = await commits.plan_of(self._planner, submission, about.project)
        plan = plan.refused(refusal) if refusal else plan
        size = len(codec.to_json(Plan, plan)) + len(submission.text)
        return _SizedPlan(FirePlan(plan=plan, source=submission.text), size)

    async def _decide(
        self,
        due: Sequence[tuple[_Entry, DueOccurrences]],
        plans_by_schedule: dict[str, _SizedPlan | PistageError],
        timelines: dict[str, Timeline],
        now: int,
    ) -> None:
        """Start the due runs of these schedules by proposing Raft commands.

        The runs of all schedules are merged and started oldest first, because schedules of one pipeline may share a
        concurrency group. `backlog` tracks how many more runs each group can queue. An occurrence that finds no room
        stays undecided.
        """
        backlog = Backlog(self._replica)
        decisions = []  # for each schedule, an iterator of its decisions with their plans
        for entry, occurrences in due:
            admitted = await self._admit(backlog, entry, occurrences, plans_by_schedule.get(entry.about.id), now)
            decisions.append(self._decisions_of(entry, occurrences, admitted))
        batch = _Batch()
        schedules = {entry.about.id: entry.about for entry, _ in due}
        for undated, undated_plan in heapq.merge(*decisions, key=_nominal_of):
            schedule_id = undated.schedule_id
            if not backlog.has_room(schedule_id):
                continue
            fire, plan = await self._with_date(schedules[schedule_id], timelines[schedule_id], undated, undated_plan)
            is_missed_or_failed_range = fire.until is not None
            if not is_missed_or_failed_range and not fire.is_covered:  # these two kinds take no room in the group
                backlog.take(fire.schedule_id)
            if not batch.has_room(plan):
                await self._propose(batch)
                batch = _Batch()
            batch.add(fire if plan is None else replace(fire, run_id=wire.new_id()), plan)
        if batch.fires:
            await self._propose(batch)
        for entry, _ in due:
            if not backlog.has_room(entry.about.id):
                self._recheck_later(entry, now)

    def _recheck_later(self, entry: _Entry, now: int) -> None:
        """Process a schedule again soon, because its concurrency group has no room for more runs.

        The time is the next multiple of the interval. All schedules that wait for room are thus processed together,
        which preserves the order of their occurrences.
        """
        entry.due_at = (now // _ROOM_CHECK_EVERY_MS + 1) * _ROOM_CHECK_EVERY_MS
        heapq.heappush(self._queue, (entry.due_at, entry.about.id))

    async def _with_date(
        self, about: EnabledSchedule, timeline: Timeline, fire: Fire, sized: _SizedPlan | None
    ) -> tuple[Fire, _SizedPlan | None]:
        """Set the logical date of a scheduled run that is about to start.

        `fire` describes the run and `sized` is its plan. Both are returned, updated. A plan that was built for another
        date is rebuilt, and retains the concurrency group that `_admit` may have added. The plan is None if no run is
        to be created.
        """
        if sized is None:
            return fire, None
        period = timeline.regular_period(fire.nominal)
        if period is None:  # other runs already cover the date
            # The run for a range of occurrences only reports that they failed or were missed, so it is still created.
            if fire.until is not None:
                return fire, sized
            # Older masters lack the field `is_covered`, so it stays false until all masters are upgraded.
            may_mark_as_covered = self._replica.command_version >= versions.INTERVALS_SINCE
            return replace(fire, is_covered=may_mark_as_covered, reason=_COVERED), None
        timeline.add(period)
        time = self._time_of(about, period, fire.nominal)
        original = sized.run_plan
        is_for_other_date = original.scheduled is not None and original.scheduled != time
        if is_for_other_date:
            rebuilt = await self._plan(about, time)
            if isinstance(rebuilt, PistageError):
                return replace(fire, outcome="failed", reason=str(rebuilt)[: limits.REASON_CHARS_MAX]), None
            concurrency = rebuilt.run_plan.concurrency or original.concurrency
            sized = rebuilt.with_plan(replace(rebuilt.run_plan, concurrency=concurrency))
        if self._replica.command_version >= versions.DATES_SINCE:
            return replace(fire, scheduled=time), sized
        if original.scheduled is not None:  # older masters know no logical dates
            sized = sized.with_plan(without_date(sized.run_plan))
        return fire, sized

    async def _admit(
        self, backlog: Backlog, entry: _Entry, due: DueOccurrences, sized: _SizedPlan | PistageError | None, now: int
    ) -> _SizedPlan | PistageError | None:
        """Register a schedule's due runs with `backlog`, and return the plan that they must use.

        With `catch_up: all` and `overlap: skip`, all overdue runs but the first would be skipped. If the runs are late,
        `backlog` therefore adds a concurrency group to the plan, in which they queue.
        """
        if not isinstance(sized, _SizedPlan) or not due.fires:
            return sized
        # An occurrence is overdue if it was due before this master became the leader, or more than `LATE_MS` ago.
        overdue_before = max(self._leader_since, now - LATE_MS)
        first_due_at = due.fires[0] + entry.timer.delay_ms  # the nominal time plus the jitter
        is_late = len(due.fires) > 1 or first_due_at < overdue_before
        plan = await backlog.admit(entry.about, sized.run_plan, is_late=is_late)
        return sized if plan is sized.run_plan else sized.with_plan(plan)

    def _decisions_of(
        self, entry: _Entry, due: DueOccurrences, sized: _SizedPlan | PistageError | None
    ) -> Iterator[tuple[Fire, _SizedPlan | None]]:
        """Yield a schedule's decisions with their plans, oldest first.

        The missed occurrences share one decision. Each other occurrence gets its own, unless planning has failed: then
        they share one failure.
        """
        about = entry.about
        # Each decision is a copy of `template` with a real `nominal`. After each decision, `template.after` advances.
        template = Fire(schedule_id=about.id, fence=about.fence, after=about.decided_until, nominal=0)
        if (missed := due.missed) is not None:
            yield self._decision_on_missed(entry, template, missed, sized)
            template = replace(template, after=missed.last)
        if isinstance(sized, _SizedPlan) and not sized.run_plan.refusal:
            for nominal in due.fires:
                yield replace(template, nominal=nominal), sized
                template = replace(template, after=nominal)
        elif due.fires:
            first = due.fires[0]
            last = due.fires[-1]
            count = len(due.fires)
            failed = replace(template, nominal=first, until=last, count=count, outcome="failed")
            if isinstance(sized, _SizedPlan):
                yield failed, sized
            else:
                yield replace(failed, reason=str(sized)[: limits.REASON_CHARS_MAX]), None

    def _decision_on_missed(
        self, entry: _Entry, template: Fire, missed: MissedOccurrences, sized: _SizedPlan | PistageError | None
    ) -> tuple[Fire, _SizedPlan | None]:
        """Build the history record for a range of times at which a schedule should have run, but did not.

        Returns the record and an optional plan. There is a plan only if the schedule is set to run all missed times
        (`catch_up: all`) with the default limits, which are the highest allowed. That plan creates a run that fails at
        once, to alert users to the missed runs.
        """
        fire = replace(template, nominal=missed.first, until=missed.last, count=missed.count)
        if isinstance(sized, _SizedPlan) and self._replica.command_version >= versions.CHATS_SINCE:
            # These fields say whom to notify of the missed occurrences. Older masters lack them.
            fire = replace(fire, pipeline=sized.run_plan.name, notify=sized.run_plan.notify)
        schedule = self._timer(entry).schedule
        if schedule.catch_up is not CatchUp.ALL:
            who = "no leader" if missed.last < self._leader_since else "the leader was delayed"
            return replace(fire, reason=f"{who}, catch_up {entry.about.schedule.catch_up}"), None
        limit, window_ms = schedule.catch_up_bounds
        reason = f"catch_up all runs at most the latest {limit} times of the last {window_ms / 3_600_000:g} h"
        has_default_limits = (limit, window_ms) == default_bounds(CatchUp.ALL)
        if isinstance(sized, _SizedPlan) and has_default_limits:
            message = f"the times from {rfc3339(missed.first)} to {rfc3339(missed.last)} did not run: {reason}"
            loss = PistageError(Code.CONFLICT, message, hint="start them with pistage schedule backfill")
            if (refused := refused_run.plan_instead_of(sized.run_plan, loss, self._replica)) is not None:
                return replace(fire, outcome="failed"), sized.with_plan(refused)
        return replace(fire, reason=reason), None

    async def _propose(self, batch: _Batch) -> None:
        command = FireSchedules(plans=tuple(batch.plans), fires=tuple(batch.fires))
        try:
            await self._replica.propose(command)
        except PistageError as refusal:
            if refusal.code in TRANSIENT_CODES:
                raise
            await self._propose_halves(batch, refusal)

    async def _propose_halves(self, batch: _Batch, refusal: PistageError) -> None:
        """Retry a rejected batch of scheduled runs in halves, to isolate the run that caused the rejection.

        That run is recorded as failed, and the others start normally.
        """
        if len(batch.fires) > 1:
            middle = len(batch.fires) // 2
            await self._propose(batch.part(batch.fires[:middle]))
            await self._propose(batch.part(batch.fires[middle:]))
            return
        (fire,) = batch.fires
        run_plan = None if fire.plan is None else batch.plans[fire.plan].plan
        if run_plan is None or run_plan.refusal:  # the rejected decision would run nothing, so there is no fallback
            raise refusal
        log.error("schedule=%s nominal=%d: %s", fire.schedule_id, fire.nominal, refusal)
        instead = refused_run.plan_instead_of(run_plan, refusal, self._replica)
        failed = replace(fire, plan=None, outcome="failed", reason=str(refusal)[: limits.REASON_CHARS_MAX])
        if instead is None:  # some master is too old for a run that fails at once
            await self._propose(_Batch(fires=[failed]))
        else:  # create a run that fails at once, from the only plan of the new batch
            await self._propose(_Batch(plans=[FirePlan(plan=instead)], fires=[replace(failed, plan=0)]))


class _PlanCache:
    """An LRU cache of plans, because most schedules run the same plan every time."""

    def __init__(self) -> None:
        self._kept: OrderedDict[str, _SizedPlan] = OrderedDict()
        self._size = 0

    def get(self, key: str) -> _SizedPlan | None:
        """Return the cached plan for a key, or None."""
        if (made := self._kept.get(key)) is not None:
            self._kept.move_to_end(key)
        return made

    def keep(self, key: str, made: _SizedPlan) -> None:
        """Cache a plan, and evict the least recently used plans above the size limit."""
        if key in self._kept:
            return
        self._kept[key] = made
        self._size += len(key) + made.size
        while self._size > _PLANS_BYTES_MAX:
            forgotten, oldest = self._kept.popitem(last=False)
            self._size -= len(forgotten) + oldest.size


def _nominal_of(decision: tuple[Fire, _SizedPlan | None]) -> int:
    fire, _ = decision
    return fire.nominal


def _needs_plan(due: DueOccurrences) -> bool:
    return bool(due.fires) or due.missed is not None  # the plan determines who is notified of missed occurrences


def _key_of(about: EnabledSchedule) -> str:
    """Return a key that is equal for schedules that can share a plan. A schedule of a repository shares with none."""
    if about.file is not None:
        return about.id
    parameters = codec.canonical_json(about.schedule.parameters)
    written = about.schedule.written
    return codec.canonical_json([about.project, about.action, about.sha256, about.start_node, parameters, written])


def _jitter_fraction(schedule_id: str) -> float:
    """Return how much of its maximum jitter a schedule waits before it runs, as a fraction from 0 to 1.

    The value is derived from the schedule's id, so it is the same on every leader.
    """
    return int.from_bytes(hashlib.sha256(schedule_id.encode()).digest()[:4]) / (1 << 32)

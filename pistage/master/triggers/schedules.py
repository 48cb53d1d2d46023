"""The cron trigger: the leader starts the runs of schedules when they are due, batching many into one Raft command.

Every occurrence of a schedule is decided exactly once: it starts a run, or is recorded as missed, skipped or failed.
An occurrence is identified by its `nominal` time: its scheduled time without jitter. A `Fire` is the decision on one
occurrence, or on the range from `nominal` to `until`.

For example, an hourly schedule with `catch_up: last` is decided until 9:00, and the cluster has no leader until 12:30.
The new leader proposes two decisions: 10:00 to 11:00 were missed, and 12:00 starts a run.

`CronTrigger._fire_due` takes the due schedules through these stages:

1. Each schedule's `Timer` lists the nominal times to run (`fires`), and those that were `missed`.
2. `_plan_each` builds one plan for each schedule.
3. `_decide` turns the occurrences into decisions, and proposes them in batches. Each run gets its logical date, the
   date that the run is for.
4. Once a batch is applied, `_on_applied` reports its schedules as changed. They are reloaded with their next due time.

Users are told of an error by a run that fails at once, whose plan has a `refusal`.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from pistage import wire
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.core.commands import Fire, FirePlan, FireSchedules, versions
from pistage.core.cron import CatchUp, CronError, DueOccurrences, MissedOccurrences, Timer, days
from pistage.core.cron.schedules import LATE_MS, default_bounds
from pistage.core.cron.timeline import Period, Timeline
from pistage.core.machine import Outcome
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import without_date
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.consensus.due_work import wait_after
from pistage.master.consensus.replica import Replica
from pistage.master.planning import commits, refused_run
from pistage.master.planning.planner import Planner
from pistage.master.state.queries import schedule_queries
from pistage.master.state.queries.schedule_queries import EnabledSchedule
from pistage.master.state.timestamps import rfc3339
from pistage.master.triggers.backlog import Backlog
from pistage.master.triggers.fire_batches import FireBatch
from pistage.master.triggers.schedule_plans import SchedulePlanner, SizedPlan, plan_key_of
from pistage.value import Mutable, replace
from pistage.wire import clock

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 1.0  # wake up regularly, because the clock may be adjusted
_ROOM_CHECK_EVERY_MS: Final = 5_000  # for occurrences that wait for room in their concurrency group
_COVERED: Final = "this date has already run under an earlier cron expression or time zone"


class _Entry(Mutable, kw_only=False):
    """An enabled schedule and when to process it next. `due_at` is None while it is not in the heap of due times."""

    stored: EnabledSchedule
    timer: Timer
    due_at: int | None


class _DueSchedule(Mutable, kw_only=False):
    """A schedule whose occurrences are being decided."""

    entry: _Entry
    occurrences: DueOccurrences
    timeline: Timeline  # knows the periods of time that the schedule's runs already cover
    plan: SizedPlan | PistageError | None = None  # the error if planning failed; None if no plan is needed

    @property
    def stored(self) -> EnabledSchedule:
        return self.entry.stored


class _Decision(NamedTuple):
    """A decision with the plan of its run. The plan is None if it creates no run."""

    fire: Fire
    plan: SizedPlan | None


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
        self._planner = SchedulePlanner(replica, planner)
        self._refuse_unless_space = refuse_unless_space
        #: Uses this machine's clock rather than Raft log time. Log time never goes back, so after one leader whose
        #: clock was hours ahead, every schedule would run hours early.
        self._now_ms = now_ms
        self._boottime_ms = boottime_ms
        self._booted_at = 0  # boot time by the wall clock; changes only when the clock is adjusted
        self._clock_jumped_to = 0  # the time to which the clock was last set forward, or 0 if it never was
        self._entries: dict[str, _Entry] = {}
        self._queue: list[tuple[int, str]] = []  # a heap of due times and schedule ids; may have outdated items
        self._changed_ids: set[str] = set()
        self._has_changes = asyncio.Event()
        self._leader_since = 0  # when this master became the leader, in milliseconds UTC
        self._is_serving = False
        replica.on_applied(self._on_applied)

    def _on_applied(self, outcome: Outcome) -> None:
        if outcome.has_new_actions:
            self._planner.forget_plans()
        if self._is_serving and outcome.schedules:
            self._changed_ids.update(outcome.schedules)
            self._has_changes.set()

    async def serve(self) -> None:
        """Start the runs of cron schedules when their scheduled times arrive, until cancelled."""
        self._entries.clear()
        self._queue.clear()
        self._changed_ids.clear()
        self._planner.forget_plans()  # actions may have changed under another leader
        self._is_serving = True
        self._leader_since = self._now_ms()
        self._booted_at = self._leader_since - self._boottime_ms()
        self._clock_jumped_to = 0
        try:
            async with self._replica.reader.snapshot() as snapshot:
                schedules = await schedule_queries.enabled(snapshot)
            await self._add(schedules)
            while True:
                self._has_changes.clear()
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
            await self._has_changes.wait()
            return
        due_at, _ = self._queue[0]
        left_s = min(_CHECK_EVERY_S, (due_at - self._now_ms()) / 1000)
        if left_s > 0:
            await wait_at_most(self._has_changes, left_s)

    # --- loading schedules ---

    async def _reload_changed(self) -> None:
        if not self._changed_ids:
            return
        changed, self._changed_ids = self._changed_ids, set()
        async with self._replica.reader.single() as snapshot:
            schedules = await schedule_queries.enabled_among(snapshot, changed)
        for schedule_id in changed:
            self._entries.pop(schedule_id, None)
        await self._add(schedules)

    async def _add(self, schedules: Sequence[EnabledSchedule]) -> None:
        for start in range(0, len(schedules), limits.FIRES_AT_ONCE):
            for stored in schedules[start : start + limits.FIRES_AT_ONCE]:
                try:
                    timer = Timer.of(stored.schedule, _jitter_fraction(stored.id))
                    entry = _Entry(stored, timer, timer.next_due(stored.decided_until))
                except CronError as error:  # the time zone is unknown on this machine
                    log.error("schedule=%s cannot be scheduled: %s", stored.name, error.message)
                    continue
                except Exception:  # an internal error must not crash each leader in turn
                    log.exception("schedule=%s cannot be scheduled", stored.name)
                    continue
                self._entries[stored.id] = entry
                if entry.due_at is not None:
                    heapq.heappush(self._queue, (entry.due_at, stored.id))
            await asyncio.sleep(0)

    # --- starting runs ---

    async def _fire_due(self) -> bool:
        """Process one batch of schedules that are due: start their runs, or record why they do not run.

        Return whether any schedule was due.
        """
        now = self._now_ms()
        self._detect_clock_jump(now)
        entries = self._pop_due(now)
        if not entries:
            return False
        try:
            self._refuse_unless_space()
            # Use a thread: after days without a leader, there are many occurrences to compute.
            occurrences = await asyncio.to_thread(
                lambda: [self._timer(entry).due(entry.stored.decided_until, now) for entry in entries]
            )
            schedules = [
                _DueSchedule(entry, own_occurrences, await self._load_timeline(entry.stored, now))
                for entry, own_occurrences in zip(entries, occurrences, strict=True)
            ]
            await self._plan_each([due for due in schedules if _needs_plan(due.occurrences)], now)
            await self._decide(schedules, now)
        except BaseException:
            # These schedules were popped from the heap, so reload them.
            self._changed_ids.update(entry.stored.id for entry in entries)
            raise
        return True

    async def _load_timeline(self, stored: EnabledSchedule, now: int) -> Timeline:
        async with self._replica.reader.single() as snapshot:
            return await schedule_queries.load_timeline(snapshot, stored.id, stored.schedule, stored.decided_until, now)

    def _time_of(self, stored: EnabledSchedule, period: Period | None, nominal: int) -> ScheduledTime:
        """Return the logical date of the occurrence at `nominal`. `period` is None if other runs already cover it."""
        if period is None:  # the plan is needed only for its name and notification channels
            return days.time_of(stored.schedule, stored.id, nominal)
        masters_store_all_fields = self._replica.command_version >= versions.INTERVALS_SINCE
        return period.scheduled_time(stored.id, is_stored=masters_store_all_fields)

    def _detect_clock_jump(self, now: int) -> None:
        """Record a forward jump of the wall clock, which shows as a later boot time than at the previous check."""
        booted_at = now - self._boottime_ms()
        if booted_at > self._booted_at + LATE_MS:
            self._clock_jumped_to = now
        self._booted_at = booted_at

    def _timer(self, entry: _Entry) -> Timer:
        """Return the timer that computes a schedule's due occurrences.

        If the clock was set forward past some occurrences, only the last of them runs, even with `catch_up: all`. That
        setting is meant for periods without a leader, not for time that the clock jumped over.
        """
        if entry.stored.decided_until >= self._clock_jumped_to or entry.timer.schedule.catch_up is not CatchUp.ALL:
            return entry.timer
        return replace(entry.timer, schedule=replace(entry.timer.schedule, catch_up=CatchUp.LAST))

    def _pop_due(self, now: int) -> list[_Entry]:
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

    async def _plan_each(self, schedules: Sequence[_DueSchedule], now: int) -> None:
        """Set the `plan` of each schedule. Schedules with the same plan key are planned only once."""
        schedules_by_key = {plan_key_of(due.stored): due for due in schedules}
        requests = []
        for due in schedules_by_key.values():
            nominal = due.occurrences.fires[0] if due.occurrences.fires else now
            requests.append((due.stored, self._time_of(due.stored, due.timeline.regular_period(nominal), nominal)))
        plans = await asyncio.gather(*(self._planner.plan(stored, time, self._refresh) for stored, time in requests))
        plans_by_key = dict(zip(schedules_by_key, plans, strict=True))
        for due in schedules:
            due.plan = plans_by_key[plan_key_of(due.stored)]

    async def _decide(self, schedules: Sequence[_DueSchedule], now: int) -> None:
        """Decide the due occurrences of these schedules, and propose the decisions as Raft commands.

        The runs of all schedules are merged and started oldest first, because schedules of one pipeline may share a
        concurrency group. `backlog` tracks how many more runs each group can queue. An occurrence that finds no room
        stays undecided.
        """
        backlog = Backlog(self._replica)
        for due in schedules:
            await self._admit(backlog, due, now)
        schedules_by_id = {due.stored.id: due for due in schedules}
        batch = FireBatch()
        for undated in heapq.merge(*map(self._decisions_of, schedules), key=lambda decision: decision.fire.nominal):
            schedule_id = undated.fire.schedule_id
            if not backlog.has_room(schedule_id):
                continue
            fire, plan = await self._with_date(schedules_by_id[schedule_id], undated)
            is_missed_or_failed_range = fire.until is not None
            if not is_missed_or_failed_range and not fire.is_covered:  # these two kinds take no room in the group
                backlog.take(schedule_id)
            if not batch.has_room(plan):
                await self._propose(batch)
                batch = FireBatch()
            batch.add(fire if plan is None else replace(fire, run_id=wire.new_id()), plan)
        if batch.fires:
            await self._propose(batch)
        for due in schedules:
            if not backlog.has_room(due.stored.id):
                self._recheck_later(due.entry, now)

    async def _admit(self, backlog: Backlog, due: _DueSchedule, now: int) -> None:
        """Register a schedule's due runs with `backlog`, which may change `due.plan`.

        With `catch_up: all` and `overlap: skip`, all overdue runs but the first would be skipped. If the runs are late,
        `backlog` therefore adds a concurrency group to the plan, in which they queue.
        """
        plan = due.plan
        nominals = due.occurrences.fires
        if not isinstance(plan, SizedPlan) or not nominals:
            return
        # An occurrence is overdue if it was due before this master became the leader, or more than `LATE_MS` ago.
        overdue_before = max(self._leader_since, now - LATE_MS)
        first_due_at = nominals[0] + due.entry.timer.delay_ms  # the nominal time plus the jitter
        is_late = len(nominals) > 1 or first_due_at < overdue_before
        run_plan = await backlog.admit(due.stored, plan.run_plan, is_late=is_late)
        if run_plan is not plan.run_plan:
            due.plan = plan.with_run_plan(run_plan)

    def _decisions_of(self, due: _DueSchedule) -> Iterator[_Decision]:
        """Yield a schedule's decisions, oldest first.

        The missed occurrences share one decision. Each other occurrence gets its own, unless planning has failed: then
        they share one failure.
        """
        stored = due.stored
        plan = due.plan
        nominals = due.occurrences.fires
        # Each decision is a copy of `template` with a real `nominal`. The state machine checks two of its fields.
        # `fence` must match the schedule's latest change, and `after` the occurrence that was decided last.
        template = Fire(schedule_id=stored.id, fence=stored.fence, after=stored.decided_until, nominal=0)
        if (missed := due.occurrences.missed) is not None:
            yield self._decision_on_missed(due, template, missed)
            template = replace(template, after=missed.last)
        if isinstance(plan, SizedPlan) and not plan.run_plan.refusal:
            for nominal in nominals:
                yield _Decision(replace(template, nominal=nominal), plan)
                template = replace(template, after=nominal)
        elif nominals:
            failed = replace(template, nominal=nominals[0], until=nominals[-1], count=len(nominals), outcome="failed")
            if isinstance(plan, SizedPlan):
                yield _Decision(failed, plan)
            else:
                yield _Decision(replace(failed, reason=str(plan)[: limits.REASON_CHARS_MAX]), None)

    def _decision_on_missed(self, due: _DueSchedule, template: Fire, missed: MissedOccurrences) -> _Decision:
        """Return the decision on a range of times at which a schedule should have run, but did not.

        It has a plan only if the schedule is set to run all missed times (`catch_up: all`) with the default limits,
        which are the highest allowed. That plan creates a run that fails at once, to alert users to the missed runs.
        """
        plan = due.plan
        fire = replace(template, nominal=missed.first, until=missed.last, count=missed.count)
        if isinstance(plan, SizedPlan) and self._replica.command_version >= versions.CHATS_SINCE:
            # These fields say whom to notify of the missed occurrences. Older masters lack them.
            fire = replace(fire, pipeline=plan.run_plan.name, notify=plan.run_plan.notify)
        schedule = self._timer(due.entry).schedule
        if schedule.catch_up is not CatchUp.ALL:
            cause = "no leader" if missed.last < self._leader_since else "the leader was delayed"
            return _Decision(replace(fire, reason=f"{cause}, catch_up {due.stored.schedule.catch_up}"), None)
        limit, window_ms = schedule.catch_up_bounds
        reason = f"catch_up all runs at most the latest {limit} times of the last {window_ms / 3_600_000:g} h"
        has_default_limits = (limit, window_ms) == default_bounds(CatchUp.ALL)
        if isinstance(plan, SizedPlan) and has_default_limits:
            message = f"the times from {rfc3339(missed.first)} to {rfc3339(missed.last)} did not run: {reason}"
            loss = PistageError(Code.CONFLICT, message, hint="start them with pistage schedule backfill")
            if (refused := refused_run.plan_instead_of(plan.run_plan, loss, self._replica)) is not None:
                return _Decision(replace(fire, outcome="failed"), plan.with_run_plan(refused))
        return _Decision(replace(fire, reason=reason), None)

    async def _with_date(self, due: _DueSchedule, decision: _Decision) -> _Decision:
        """Return `decision` with the logical date of its run.

        A plan that was built for another date is rebuilt, and retains the concurrency group that `_admit` may have
        added.
        """
        fire, plan = decision
        if plan is None:
            return decision
        period = due.timeline.regular_period(fire.nominal)
        if period is None:  # other runs already cover the date
            # The run for a range of occurrences only reports that they failed or were missed, so it is still created.
            if fire.until is not None:
                return decision
            # Older masters lack the field `is_covered`, so it stays false until all masters are upgraded.
            may_mark_as_covered = self._replica.command_version >= versions.INTERVALS_SINCE
            return _Decision(replace(fire, is_covered=may_mark_as_covered, reason=_COVERED), None)
        due.timeline.add(period)
        time = self._time_of(due.stored, period, fire.nominal)
        original = plan.run_plan
        is_for_other_date = original.scheduled is not None and original.scheduled != time
        if is_for_other_date:
            rebuilt = await self._planner.plan(due.stored, time)
            if isinstance(rebuilt, PistageError):
                return _Decision(replace(fire, outcome="failed", reason=str(rebuilt)[: limits.REASON_CHARS_MAX]), None)
            concurrency = rebuilt.run_plan.concurrency or original.concurrency
            plan = rebuilt.with_run_plan(replace(rebuilt.run_plan, concurrency=concurrency))
        if self._replica.command_version >= versions.DATES_SINCE:
            return _Decision(replace(fire, scheduled=time), plan)
        if original.scheduled is not None:  # older masters know no logical dates
            plan = plan.with_run_plan(without_date(plan.run_plan))
        return _Decision(fire, plan)

    def _recheck_later(self, entry: _Entry, now: int) -> None:
        """Process a schedule again soon, because its concurrency group has no room for more runs.

        The time is the next multiple of the interval. All schedules that wait for room are thus processed together,
        which preserves the order of their occurrences.
        """
        entry.due_at = (now // _ROOM_CHECK_EVERY_MS + 1) * _ROOM_CHECK_EVERY_MS
        heapq.heappush(self._queue, (entry.due_at, entry.stored.id))

    async def _propose(self, batch: FireBatch) -> None:
        command = FireSchedules(plans=tuple(batch.plans), fires=tuple(batch.fires))
        try:
            await self._replica.propose(command)
        except PistageError as refusal:
            if refusal.code in TRANSIENT_CODES:
                raise
            await self._propose_halves(batch, refusal)

    async def _propose_halves(self, batch: FireBatch, refusal: PistageError) -> None:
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
            await self._propose(FireBatch(fires=[failed]))
        else:  # create a run that fails at once, from the only plan of the new batch
            await self._propose(FireBatch(plans=[FirePlan(plan=instead)], fires=[replace(failed, plan=0)]))


def _needs_plan(due: DueOccurrences) -> bool:
    return bool(due.fires) or due.missed is not None  # the plan determines who is notified of missed occurrences


def _jitter_fraction(schedule_id: str) -> float:
    """Return how much of its maximum jitter a schedule waits before it runs, as a fraction from 0 to 1.

    The value is derived from the schedule's id, so it is the same on every leader.
    """
    return int.from_bytes(hashlib.sha256(schedule_id.encode()).digest()[:4]) / (1 << 32)

"""Tests of waits on the real state machine, with a clock that the test moves."""

import json
from datetime import datetime

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role
from pistage.core.changes import QueueSettings
from pistage.core.cron import Schedule, days
from pistage.core.definition.planner.planning import build_plan
from pistage.core.model import Result
from pistage.core.retention import Drop
from pistage.core.trigger_settings import After, AfterRule
from pistage.errors import PistageError
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.state.queries.assignment_queries import assignments
from pistage.master.state.queries.wait_queries import schedules_of
from pistage.master.triggers.waits import WaitTimer
from pistage.value import replace
from tests.support.core.definition.documents import plan_of
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan

NOT_YET = replace(FAILED, exit_code=75)
ORDERS = "w: {wait: {runs: Orders, timeout: 1h}}"
PROBE = "w: {wait: {every: 1m, timeout: 1h}, run: x}"
HOUR = 3_600_000


def instant(text: str) -> int:
    return round(datetime.fromisoformat(f"2026-03-{text}Z").timestamp() * 1000)


class Leader(LocalReplica):
    """A cluster with the scheduled pipeline Orders. March 9, 2026 is a Monday."""

    def __init__(self, cron: str = "0 5 * * *", timezone: str = "UTC") -> None:
        super().__init__()
        self.register()
        self.schedule = Schedule(cron=cron, timezone=timezone)
        new = (c.NewSchedule(id="orders", name="Orders", schedule=self.schedule),)
        self.apply(c.PutSchedules(since=0, project="default", owner="cluster", definition="Orders", schedules=new))

    async def begin(self, tasks: str, cron: str = "0 3 * * *", **fields: object) -> tuple[str, str]:
        time = days.logical_time(Schedule(cron=cron), instant("09T03:00"))
        text = f"name: Report\nimage: busybox\ntasks: {{{tasks}}}"
        self.submit(build_plan(text, actions={}.get, scheduled=time).plan, **fields)
        return await self.after(0)

    async def after(self, ms: int) -> tuple[str, str]:
        """Let time pass, act as a new leader, and return the state and the reason of the task `w`."""
        self.now += ms
        while await RuntimeExpressionResolver(self)._resolve_due() or await WaitTimer(self, self.now_ms).advance():
            pass
        return tuple(self.db.execute("SELECT state, sentence(reason) FROM task WHERE name = 'w'").fetchone())

    def orders(self, at: str, result: Result | None = DONE) -> None:
        self.submit(a_plan(name="Orders").for_time(days.time_of(self.schedule, "orders", instant(at))), at)
        if result:
            self.run_to("main", result, at)

    @property
    def awaited(self) -> dict[str, str]:
        (text,) = self.db.execute("SELECT awaited FROM task_values WHERE awaited IS NOT NULL").fetchone()
        return {name: one["run"] for name, one in json.loads(text).items()}


@pytest.mark.parametrize(
    ("upstream", "timezone", "own", "needed"),
    [
        ("0 0 * * *", "UTC", "0 3 * * *", ["09T00:00"]),
        ("0 23 * * *", "UTC", "0 3 * * *", ["09T23:00"]),
        ("0 1 * * *", "Asia/Tokyo", "0 3 * * *", ["08T16:00"]),
        ("0 5 * * *", "UTC", "0 * * * *", ["09T05:00"]),
        ("0 5 * * *", "UTC", "0 3 * * 1-5", ["07T05:00", "08T05:00", "09T05:00"]),
        ("0 5 * * 5", "UTC", "0 3 * * *", ["06T05:00"]),
        ("0 3,11,19 * * *", "UTC", "0 3 * * *", ["08T11:00", "08T19:00", "09T03:00"]),
        ("45 * * * *", "UTC", "0 * * * *", ["09T02:45"]),
        ("0 */6 * * *", "UTC", "0 * * * *", ["09T00:00"]),
    ],
)
async def test_exactly_the_runs_of_the_interval_are_awaited(
    upstream: str, timezone: str, own: str, needed: list[str]
) -> None:
    for last in needed:
        leader = Leader(upstream, timezone)
        for at in sorted({*needed} - {last}):
            leader.orders(at)
        assert (await leader.begin(ORDERS, own))[0] == "pending"
        leader.orders(last)
        assert (await leader.after(0), leader.awaited) == (("succeeded", ""), {"Orders": needed[-1]})


@pytest.mark.parametrize(
    ("upstream", "timezone", "own", "shift", "needed"),
    [
        ("0 23 * * *", "UTC", "0 3 * * *", "- 1", ["08T23:00"]),
        ("0 5 * * *", "UTC", "0 3 * * *", "+ 1", ["10T05:00"]),
        ("0 1 * * *", "Asia/Tokyo", "0 3 * * *", "- 1", ["07T16:00"]),
        ("30 2 * * *", "America/New_York", "0 3 * * *", "- 1", ["08T07:00"]),  # the clocks skip 02:30
        ("0 0,12 * * *", "America/New_York", "0 3 * * *", "- 1", ["08T05:00", "08T16:00"]),
        ("0 0,23 * * *", "UTC", "0 * * * *", "- 1", ["08T00:00", "08T23:00"]),
        ("0 23 * * *", "UTC", "0 3 * * 1-5", "- 1", ["06T23:00", "07T23:00", "08T23:00"]),
        ("0 3 * * 1", "UTC", "0 3 * * 1", "- 1", ["02T03:00"]),
        ("0 5 * * 5", "UTC", "0 3 * * *", "- 2", ["06T05:00"]),
    ],
)
async def test_exactly_the_runs_of_the_named_date_are_awaited(
    upstream: str, timezone: str, own: str, shift: str, needed: list[str]
) -> None:
    tasks = ORDERS.replace("timeout", f"date: '{{{{ .schedule.date {shift} }}}}', timeout")
    for last in needed:
        leader = Leader(upstream, timezone)
        for at in sorted({*needed} - {last}):
            leader.orders(at)
        assert (await leader.begin(tasks, own))[0] == "pending"
        leader.orders(last)
        assert (await leader.after(0), leader.awaited) == (("succeeded", ""), {"Orders": needed[-1]})


@pytest.mark.parametrize(
    ("wait", "message"),
    [
        ("runs: A, timeout: 1h, date: yesterday", "a date from 1970"),
        ("runs: A, timeout: 1h, date: 2026-02-30", "a date from 1970"),
        ("runs: A, timeout: 1h, date: 0001-01-01", "a date from 1970"),
        ("runs: A, timeout: 1h, date: ''", "a date from 1970"),
        ("runs: A, timeout: 1h, date: '{{ .schedule.at }}'", "a date from 1970"),
        ("until: '06:00', date: 2026-03-01", "no effect with 'until'"),
    ],
)
async def test_an_unusable_date_is_refused(wait: str, message: str) -> None:
    with pytest.raises(PistageError, match=message):
        await Leader().begin(f"w: {{wait: {{{wait}}}}}")


async def test_the_timeout_fails_the_run_and_names_what_is_missing() -> None:
    leader = Leader()
    assert (await leader.begin(ORDERS))[1].startswith("waits for Orders of 2026-03-09 (no run); times out at")
    leader.orders("09T05:00", FAILED)
    await leader.after(0)
    index = leader.index
    assert ((await leader.after(HOUR - 1))[0], leader.index) == ("pending", index)
    await leader.after(1)
    assert leader.run() == ("failed", "task 'w': timed out waiting for Orders of 2026-03-09 (failed)")


@pytest.mark.parametrize(
    ("name", "state", "run_id"), [("Orders", "succeeded", "09T05:00"), ("Clean", "pending", "next")]
)
async def test_each_run_of_an_after_chain_counts_by_itself(name: str, state: str, run_id: str) -> None:
    leader, rule = Leader(), AfterRule(afters=(After(pipeline="Orders"),))
    put = leader.apply(c.PutAfter(id="a", project="default", owner="cluster", definition="Clean", rule=rule, source=""))
    leader.orders("09T05:00")
    assert (await leader.begin(ORDERS.replace("Orders", name)))[0] == state
    fires = (c.AfterFire(after_run="09T05:00", run_id="next"),)
    leader.apply(c.FireAfters(after_id="a", fence=put.index, fires=fires, plan=a_plan(name="Clean")))
    leader.run_to("main", DONE, "next")
    assert ((await leader.after(0))[0], leader.awaited) == ("succeeded", {name: run_id})


async def test_both_ways_through_a_diamond_of_after_triggers_are_awaited() -> None:
    leader = Leader()
    for name, before in {"A": ["Orders"], "B": ["Orders"], "Merge": ["A", "B"]}.items():
        rule = AfterRule(afters=tuple(After(pipeline=one) for one in before))
        leader.apply(c.PutAfter(id=name, project="default", owner="cluster", definition=name, rule=rule, source=""))
    assert [path for _, path in await schedules_of(leader.state, "default", "Merge")] == ["/A/Merge", "/B/Merge"]


async def test_failures_do_not_add_up_across_probes() -> None:
    await (leader := Leader()).begin(PROBE)
    for result in (FAILED, NOT_YET) * 3:
        leader.run_to("w", result)
        assert (await leader.after(60_000))[0] == "queued"


async def test_a_removed_run_still_counts() -> None:
    leader = Leader()
    leader.orders("09T05:00")
    leader.apply(c.RemoveRuns(owner="o", removals=(Drop(run_id="09T05:00", reason="old"),)))
    assert await leader.begin(ORDERS) == ("succeeded", "")


async def test_unknown_pipelines_and_untrusted_runs_fail_at_once() -> None:
    assert "which no schedule of this project starts" in (await Leader().begin(ORDERS.replace("Orders", "Order")))[1]
    assert "an untrusted run cannot wait" in (await Leader().begin(ORDERS, is_untrusted=True))[1]


async def test_a_waiting_run_lends_its_queue_slot_and_needs_it_back() -> None:
    leader = Leader()
    leader.apply(c.PutQueue(queue=QueueSettings(name="default", limit=1)))
    await leader.begin("a: {run: x}, w: {needs: a, wait: 1m, run: x}")
    leader.run_to("a", DONE)
    await leader.after(0)
    leader.submit(run_id="other")
    other = leader.assign(run_id="other")
    assert other.error is None
    assert await leader.after(60_000) == ("queued", "")
    assert "runs of the queue" in str(leader.assign("w", "t2").error)
    leader.finish("t1", other.index)
    assert leader.assign("w", "t2").error is None


async def test_probes_leave_a_bounded_history_and_keep_their_deadline() -> None:
    leader, events = Leader(), []
    await leader.begin(PROBE)
    for _ in range(60):
        leader.run_to("w", NOT_YET)
        events.append(len(leader.kinds()))
        assert (await leader.after(59_999))[0] == "pending"
        await leader.after(1)
    assert leader.run() == ("failed", "task 'w': timed out waiting for its probe to succeed, after attempt 60")
    assert [one for (one,) in leader.db.execute("SELECT number FROM attempt ORDER BY 1")] == [56, 57, 58, 59, 60]
    assert events[10] == events[-1]


@pytest.mark.parametrize(("result", "state"), [(DONE, "succeeded"), (NOT_YET, "failed"), (FAILED, "failed")])
async def test_the_probe_at_the_deadline_is_the_last(result: Result, state: str) -> None:
    leader = Leader()
    await leader.begin(PROBE)
    fence = leader.assign("w").index
    assert (await leader.after(HOUR))[0] == "running"
    leader.finish("t1", fence, result)
    assert (await leader.after(0))[0] == state


async def test_the_wait_begins_after_the_approval() -> None:
    leader = Leader()
    await leader.begin("w: {approve: true, wait: 1h}")
    await leader.after(2 * HOUR)
    await leader.propose(
        c.DecideApproval(run_id="r1", task="w", owner="cluster", role_max=Role.ADMIN, is_approved=True)
    )
    assert [(await leader.after(ms))[0] for ms in (HOUR - 1, 1)] == ["pending", "succeeded"]


async def test_a_clock_correction_keeps_the_remaining_time() -> None:
    leader = Leader()
    leader.now = 100 * HOUR
    await leader.begin("w: {wait: 1h}")
    leader.now = HOUR
    await leader.propose(c.TurnBack(was=100 * HOUR))
    assert [(await leader.after(ms))[0] for ms in (HOUR - 1, 1)] == ["pending", "succeeded"]


async def test_each_matrix_job_has_its_own_wait() -> None:
    leader = Leader()
    await leader.begin("w: {matrix: {delay: [1h, 2h]}, wait: '{{ .matrix.delay }}'}")
    await leader.after(HOUR)
    assert leader.states() == {"w": "pending", "w:1h": "succeeded", "w:2h": "pending"}
    assert (await leader.after(HOUR))[0] == "succeeded"


async def test_a_run_that_succeeds_during_a_check_is_not_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader()
    await leader.begin(ORDERS)
    leader.orders("09T05:00", None)

    async def propose_late(command: c.Command) -> object:
        monkeypatch.undo()
        leader.run_to("main", DONE, "09T05:00")
        return await leader.propose(command)

    monkeypatch.setattr(leader, "propose", propose_late)
    assert await leader.after(0) == ("succeeded", "")


async def after_reading(task: str, *, is_removed: bool = False) -> Leader:
    """Return a leader whose task `w` has the keys `task`, in which RUN stands for an awaited run with outputs."""
    leader, one = Leader(), "run: x, outputs: [n]"
    tasks = f"small: {{{one}}}, jobs: {{{one}, matrix: {{v: [a, b]}}}}, called: {{call: Lib}}"
    tasks += f", large: {{{one}, matrix: {{v: [a, b, c]}}}}, unset: {{run: x, outputs: {{m: {{default: 7}}}}}}"
    plan = plan_of(
        f"name: Orders\nimage: i\ntasks: {{{tasks}}}", {"Lib": f"{{name: Lib, image: i, tasks: {{main: {{{one}}}}}}}"}
    )
    leader.submit(plan.for_time(days.time_of(leader.schedule, "orders", instant("09T05:00"))), "up")
    while await RuntimeExpressionResolver(leader)._resolve_due():
        pass
    for name in [name for name, state in leader.states("up").items() if state == "queued"]:
        outputs = json.dumps({"n": "x" * 60_000 if name.startswith("large") else name})
        fence = leader.assign(name, name, "up").index
        leader.report(c.Finished(at=leader.now, attempt_id=name, fence=fence, result=DONE, outputs=outputs))
    if is_removed:
        leader.apply(c.RemoveRuns(owner="o", removals=(Drop(run_id="up", reason="old"),)))
    task = task.replace("RUN", ".needs.a.runs.Orders")
    await leader.begin(f"{ORDERS.replace('w:', 'a:')}, w: {{needs: a, run: x, {task}}}")
    return leader


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("small.outputs.n", "small"),
        ("small.state", "succeeded"),
        ("jobs.legs[1].outputs.n", "jobs:b"),
        ("called.outputs.n", "called/main"),
        ("unset.outputs.m", "7"),
        ("absent.outputs.n", "0"),
    ],
)
async def test_awaited_tasks_have_the_form_of_needs(path: str, value: str) -> None:
    leader = await after_reading(f"env: {{V: '{{{{ RUN.tasks.{path} | default(0) }}}}'}}")
    leader.assign("w")
    (assign,), _ = await assignments(leader.state, ["t1"])
    assert assign.task.first_step().env == {"V": value}


async def test_a_matrix_can_follow_the_jobs_of_an_awaited_run() -> None:
    assert list((await after_reading("matrix: {job: '{{ RUN.tasks.jobs.legs }}'}")).states())[2:] == ["w:a", "w:b"]


@pytest.mark.parametrize(("is_removed", "why"), [(False, "too large"), (True, "was removed")])
@pytest.mark.parametrize(
    "read", ["RUN.tasks.large.legs[0].outputs.n | default(0)", "RUN.tasks.large.legs is defined", "RUN.tasks", "RUN"]
)
async def test_no_template_hides_unavailable_outputs(read: str, is_removed: bool, why: str) -> None:
    state, reason = await (await after_reading(f"env: {{V: '{{{{ {read} }}}}'}}", is_removed=is_removed)).after(0)
    assert state == "failed" and why in reason and "'Orders'" in reason


async def test_the_id_of_a_removed_run_stays_readable() -> None:
    assert (await after_reading("when: RUN.run == 'up'", is_removed=True)).states()["w"] == "queued"


@pytest.mark.parametrize("limit", ["AWAITED_OUTPUTS_CHARS_MAX", "READ_OUTPUTS_CHARS_MAX"])
async def test_a_run_that_is_too_large_as_a_whole_fails_its_readers(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, limit, 20)
    leader = await after_reading("when: RUN.tasks.small is defined")
    assert leader.states() == {"a": "succeeded", "w": "failed"} and "too large" in leader.run()[1]

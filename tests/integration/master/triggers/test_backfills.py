"""Tests of backfills, which run a schedule for a range of past dates, over the HTTP API of a real master.

A "day" is one of these dates with its result, and a regular run is one that the schedule starts at its normal time. A
downstream run is started by an `after` trigger, and a group is a concurrency group. The agents are fake.
"""

import asyncio
import subprocess
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.cron import Schedule
from pistage.core.cron.timeline import END, Timeline
from pistage.core.definition import parse_schedule
from pistage.core.features import Feature
from pistage.core.quotas import Quota
from pistage.core.repositories.commits import Commit
from pistage.master.api.triggers.backfills import _page_of_days
from pistage.master.planning.commits import follow_default_branch
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.triggers.backfills import BackfillTrigger
from tests.support.master.api.chains import retry
from tests.support.master.audit import rows_of
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.history import compact_history
from tests.support.master.repositories import NAME, a_push, a_repository, a_run_of
from tests.support.master.triggers.outcomes import until_fired
from tests.support.master.users import a_user, propose

PATH = "/api/v1/schedules/Orders"
# The schedule is paused, so its regular runs cannot interfere with a test.
ORDERS = """
name: Orders
schedule: {cron: '30 0 * * *', timezone: Europe/Berlin, enabled: false}
image: busybox
retry: 0
inputs: {note: {default: none}}
run: load {{ .schedule.date }} {{ .note }}
"""
ONCE = "name: Orders\nschedule: {cron: '* * * * * *', enabled: false, once: true}\nimage: busybox\nrun: load\n"
REPOSITORY_PATH = f"/api/v1/schedules/{NAME.replace('/', '%2F')}%2Fci"
PUSH = a_push(commit="b" * 40, default_branch="main")
ALL = {"features": tuple(Feature)}


async def backfill(api: Api, first: int, last: int, path: str = PATH, **more: Any) -> tuple[int, Any]:
    body = {"from": f"2025-03-{first:02}", "to": f"2025-03-{last:02}"} | more
    return await api.call("POST", f"{path}/backfill", json=body)


async def chosen(api: Api, only: str, first: int = 1, last: int = 4) -> list[int]:
    status, said = await backfill(api, first, last, only=only, dry_run=True)
    assert status == 200, said
    return [int(at[8:10]) for at in said["times"]]


async def progress(api: Api, is_wanted: Callable[[Any], bool] = lambda one: one["state"] != "running") -> Any:
    async with asyncio.timeout(60):
        while not is_wanted(found := (await api.call("GET", PATH))[1]["backfill"]):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return found


async def take(agent: FakeAgent) -> wire.Assign:
    assign: wire.Assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    return assign


async def work(agent: FakeAgent, exit_code: int = 0) -> wire.Assign:
    await agent.finish(assign := await take(agent), exit_code=exit_code)
    return assign


def script_of(assign: wire.Assign) -> str | None:
    return next(assign.task.steps()).script


async def test_day_keeps_its_latest_result_after_the_run_is_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        assert (await backfill(api, 1, 3))[0] == 201
        done = [await work(agent, code) for code in (0, 1, 1)]
        assert [script_of(one) for one in done] == [f"load 2025-03-0{day} none" for day in (1, 2, 3)]
        assert done[0].scheduled_at == datetime(2025, 2, 28, 23, 30, tzinfo=UTC).timestamp() * 1000
        assert done[0].scheduled.variables["PISTAGE_SCHEDULE_PREVIOUS"] == "2025-02-28T00:30:00+01:00"
        found = await progress(api)
        assert [found[key] for key in ("state", "total", "succeeded", "failed")] == ["finished", 3, 1, 2]
        assert (await chosen(api, "missing"), await chosen(api, "failed")) == ([4], [2, 3])

        await retry(api, done[1].run_id)
        assert (await work(agent)).scheduled == done[1].scheduled
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-04"})
        await work(agent)
        assert (await api.call("DELETE", f"/api/v1/runs/{done[0].run_id}"))[0] < 300
        await api.call("POST", "/api/v1/runs", data=ORDERS.replace("30 0", "45 6"))
        assert (await chosen(api, "missing"), await chosen(api, "failed")) == ([], [3])
        _, page = await api.call("GET", f"{PATH}/days?cursor=2025-03-05&limit=3")
        assert [one["counts"] for one in page["items"]] == [{"missing": 1}, {"succeeded": 1}, {"failed": 1}]
        assert (page["items"][2]["run"], page["next"]) == (done[2].run_id, "2025-03-02")

        await backfill(api, 1, 5, only="failed")
        assert script_of(await work(agent)) == "load 2025-03-03 none"
        assert (await progress(api))["succeeded"] == 1


async def test_invalid_or_conflicting_backfill_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TIME_RESULTS_KEPT", 2)
    ahead = (datetime.now(UTC) + timedelta(days=2)).date().isoformat()
    async with a_master(tmp_path) as api:
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        for body, text in (
            ({"to": "2025-02-01"}, "before it starts"),
            ({"to": ahead}, "in the future"),
            ({"from": "1970-01-01"}, "at most 10000 times"),
            ({"from": "2025-02-30"}, "expected a date"),
            ({"parallel": 0}, "parallel"),
        ):
            status, said = await backfill(api, 1, 2, **body)
            assert (status, text in said["detail"]) == (422, True), said
        assert "is in the future" in (await api.call("POST", f"{PATH}/run", json={"at": ahead}))[1]["detail"]
        body, key = {"from": "2025-03-01", "to": "2025-03-09", "parallel": 3}, {"Idempotency-Key": "k"}
        assert [(await api.call("POST", f"{PATH}/backfill", json=body, headers=key))[0] for _ in "12"] == [201, 200]
        await progress(api, lambda one: len(one["running"]) == 3)
        assert (await backfill(api, 1, 2))[0] == 409

        _, cancelled = await api.call("DELETE", f"{PATH}/backfill")
        assert (cancelled["state"], cancelled["running"], cancelled["failed"]) == ("cancelled", [], 3)
        assert [one["state"] for one in (await api.call("GET", "/api/v1/runs"))[1]["items"]] == ["cancelled"] * 3
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-04"})
        status, said = await backfill(api, 1, 4, only="missing", dry_run=True)
        assert (status, said["detail"]) == (409, "the results of times up to 2025-03-01 are no longer known")


async def states_of(api: Api) -> list[str]:
    return [one["state"] for one in (await api.call("GET", "/api/v1/runs"))[1]["items"]][::-1]


@pytest.mark.parametrize("overflow", ["cancel-old", "refuse", "queue"])
async def test_regular_runs_go_before_queued_backfill_runs_of_their_group(tmp_path: Path, overflow: str) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ONCE + f"concurrency: {{limit: 1, overflow: {overflow}}}")
        made = [(await api.call("POST", f"{PATH}/run", json={"at": f"2025-03-01T00:00:0{n}"}))[1] for n in (1, 2)]
        old = await take(agent)
        assert (await api.call("POST", f"/api/v1/runs/{made[1]['id']}/priority", json={"priority": 1000}))[0] == 200
        await api.call("POST", f"{PATH}/resume")
        (fire,) = await until_fired(api, "Orders")
        _, by_hand = await api.call("POST", f"{PATH}/run")
        assert await states_of(api) == ["running", "queued", "queued", "queued"]
        await agent.finish(old)
        regular = await take(agent)
        assert (await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01T00:00:03"}))[0] == 201
        assert await states_of(api) == ["succeeded", "queued", "running", "queued", "queued"]
        await agent.finish(regular)
        done = [regular, *[await work(agent) for _ in "123"]]
        assert [one.run_id for one in done[:3]] == [fire["run"]["id"], by_hand["id"], made[1]["id"]]


@pytest.mark.parametrize(("overflow", "states"), [("cancel-old", ["cancelled", "queued"]), ("refuse", ["queued"])])
async def test_overflow_policy_does_not_apply_to_backfill_runs(
    tmp_path: Path, overflow: str, states: list[str]
) -> None:
    async with a_master(tmp_path) as api:
        await api.call("POST", "/api/v1/runs", data=ONCE + f"concurrency: {{limit: 1, overflow: {overflow}}}")
        for body in ({"at": "2025-03-01T00:00:01"}, {}, {}):
            await api.call("POST", f"{PATH}/run", json=body)
        assert await states_of(api) == ["queued", *states]


async def test_backfill_without_a_group_does_not_block_the_regular_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await propose(api, c.PutProject(name="default", quota=Quota(runs=1), owner="cluster"))
        await api.call("POST", "/api/v1/runs", data=ONCE)
        for second in (1, 2):
            assert (await api.call("POST", f"{PATH}/run", json={"at": f"2025-03-01T00:00:0{second}"}))[0] == 201
        old = await take(agent)
        await api.call("POST", f"{PATH}/resume")
        (fire,) = await until_fired(api, "Orders")
        regular = await take(agent)
        assert regular.run_id == fire["run"]["id"]
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01T00:00:03"})
        await agent.finish(old)
        assert await states_of(api) == ["succeeded", "queued", "running", "queued"]
        await agent.finish(regular)
        assert [(await work(agent)).scheduled.at[-3:] for _ in "12"] == ["02Z", "03Z"]


async def test_backfill_waits_for_another_run_of_the_same_scheduled_time(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-02"})
        other = await take(agent)
        await backfill(api, 1, 2, parallel=2)
        await work(agent)
        assert (await progress(api, lambda one: one["succeeded"]))["running"] == []
        await agent.finish(other)
        assert script_of(await work(agent)) == "load 2025-03-02 none"


@pytest.mark.parametrize("change", ["cron", "role", "action"])
async def test_backfill_stops_if_its_schedule_or_permissions_change(tmp_path: Path, change: str) -> None:
    body = {"action": "Orders", "schedule": {"cron": "@daily", "enabled": False}}
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Orders", data=ORDERS)
        await api.call("PUT", PATH, json=body)
        await backfill(await a_user(api, "ada", default="runner"), 1, 9)
        (first,) = (await progress(api, lambda one: one["running"]))["running"]
        assert (await api.run(first))["owner"] == "ada"
        (row,) = await rows_of(api, action="schedules.backfill")
        assert (row["user"], row["target"], row["details"]["last_day"]) == ("ada", "Orders", "2025-03-09")
        if change == "cron":
            await api.call("PUT", PATH, json=body | {"schedule": {"cron": "@weekly", "enabled": False}})
        elif change == "role":
            await propose(api, c.RemoveMember(project="default", user="ada"))
        else:
            await api.call("DELETE", "/api/v1/actions/Orders")
        await api.call("POST", f"/api/v1/runs/{first}/cancel")
        found = await progress(api)
        reason = {"cron": "cron expression", "role": "ada, who started it, has lost", "action": "no action"}[change]
        assert (found["state"], reason in found["reason"], found["failed"]) == ("stopped", True, 1)


async def test_manual_run_parameters_are_validated_and_not_stored(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        ada = await a_user(api, "ada", default="runner")
        for given in ({"note": "$(env)"}, {"note": {"from_secret": "key"}}, {"other": "x"}):
            status, said = await ada.call("POST", f"{PATH}/run", json={"with": given})
            assert status in {403, 422}, said
        await ada.call("POST", f"{PATH}/run", json={"at": "2025-03-01", "with": {"note": "again"}})
        assert script_of(await work(agent)) == "load 2025-03-01 again"
        assert await chosen(api, "missing") == [1, 2, 3, 4]  # a run with other parameters does not count for its day
        assert (await api.call("GET", PATH))[1]["with"] == {}
        await api.call(
            "POST", "/api/v1/runs", data=ORDERS.replace("inputs: {note: {default: none}}", "with: {note: a}")
        )
        assert (await ada.call("POST", f"{PATH}/run", json={"with": {"note": "b"}}))[0] == 403
        assert (await api.call("POST", f"{PATH}/run", json={"with": {"note": "b"}}))[0] == 201


async def test_schedule_variables_require_an_agent_that_supports_them(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api):
        run = await api.submit("name: A\nimage: busybox\nrun: load $PISTAGE_SCHEDULE_DATE\n")
        async with an_agent(api, **ALL) as (agent, _):
            assign = await work(agent)
            assert (assign.run_id, assign.scheduled_at, assign.scheduled.timezone) == (run["id"], None, "UTC")


async def test_older_agent_gets_regular_runs_but_no_backfill_runs(tmp_path: Path) -> None:
    (tmp_path / "load").write_text("echo $PISTAGE_SCHEDULE_AT")
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ONCE.replace("run: load", "run: sh load"))
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01T00:00:01"})
        await api.call("POST", f"{PATH}/resume")
        assign = await work(agent)
        assert assign.scheduled is None and (await states_of(api))[0] == "queued"
    printed = await asyncio.to_thread(subprocess.check_output, ["sh", "-ec", script_of(assign)], cwd=tmp_path)
    assert datetime.fromisoformat(printed.decode().strip()).timestamp() * 1000 == assign.scheduled_at


async def test_a_backfill_waits_for_the_approval_of_each_day(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        text = ORDERS.partition("run: ")[0] + "tasks: {load: {approve: true, run: load}}"
        await api.call("POST", "/api/v1/runs", data=text)
        await backfill(api, 1, 3)
        for day, is_rejected in ((1, False), (2, True), (3, None)):
            async with asyncio.timeout(60):
                while not (asked := (await api.call("GET", "/api/v1/approvals"))[1]["items"]):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert [one["scheduled_at"][:10] for one in asked] == [f"2025-03-0{day}"]
            if is_rejected is not None:
                decision = {"task": "load", "reject": is_rejected}
                assert (await api.call("POST", f"/api/v1/runs/{asked[0]['run_id']}/approve", json=decision))[0] == 200
            if is_rejected is False:
                await work(agent)
        await api.call("DELETE", f"{PATH}/backfill")
        assert (await api.call("GET", "/api/v1/approvals"))[1]["items"] == []
        assert await chosen(api, "failed") == [2, 3]


async def test_downstream_runs_inherit_backfill_dates_and_do_not_cancel_each_other(tmp_path: Path) -> None:
    later = "name: Sum\nretry: 0\nafter: Orders\nimage: busybox\n"
    later += "concurrency: {overflow: cancel-old}\nrun: sum {{ .schedule.date }}"
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        for text in (ORDERS, later):
            await api.call("POST", "/api/v1/runs", data=text)
        await backfill(api, 1, 2, parallel=2)
        for assign in [await take(agent), await take(agent)]:
            await agent.finish(assign)
        assert [script_of(await work(agent, 1)) for _ in "12"] == ["sum 2025-03-01", "sum 2025-03-02"]
        assert await chosen(api, "failed") == [1, 2]
        listed = (await api.call("GET", "/api/v1/runs?name=Sum"))[1]["items"]
        assert sorted(one["scheduled_at"] for one in listed) == [f"2025-03-0{day}T00:30:00+01:00" for day in (1, 2)]


async def test_each_catch_up_run_gets_the_date_that_it_was_scheduled_for(tmp_path: Path) -> None:
    text = "name: Orders\nimage: busybox\nrun: load {{ .schedule.at }}\n"
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        schedule = c.NewSchedule(id="s", name="Orders", schedule=parse_schedule({"cron": "@daily", "catch_up": "all"}))
        put = {"project": "default", "owner": "cluster", "definition": "Orders", "source": text}
        await propose(api, c.PutSchedules(since=wire.now_ms() - 3 * 86_400_000, schedules=(schedule,), **put))
        done = [await work(agent) for _ in "123"]
        times = [datetime.fromtimestamp(one.scheduled_at / 1000, UTC) for one in done]
        assert [script_of(one) for one in done] == [f"load {at:%F}T00:00:00Z" for at in sorted(set(times))]


async def push_orders(api: Api) -> None:
    context = api.master.context
    async with context.replica.reader.single() as snapshot:
        repository = await repository_queries.named(snapshot, "default", NAME)
    commit = Commit(git=PUSH, files={PUSH.file: ORDERS.replace("{{ .note }}", "").encode()}, changed=())
    await follow_default_branch(context.replica, context.planner, repository, commit)


async def test_repository_backfill_does_not_change_the_branch_status(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await a_repository(api)
        await a_run_of(api, PUSH, "name: Orders\nimage: busybox\nrun: test\n")
        await work(agent)
        await push_orders(api)
        before = (await api.call("GET", f"/api/v1/repositories/{NAME.replace('/', '%2F')}/heads"))[1]["items"]
        assert (await backfill(api, 1, 1, REPOSITORY_PATH))[0] == 201
        assign = await work(agent, 1)
        assert (assign.git.commit, script_of(assign).strip()) == ("b" * 40, "load 2025-03-01")
        after = (await api.call("GET", f"/api/v1/repositories/{NAME.replace('/', '%2F')}/heads"))[1]["items"]
        assert after == before and before[0]["state"] == "succeeded"


async def test_backfill_or_run_for_a_past_date_is_rejected_if_it_would_deploy(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        text = ORDERS.partition("run: ")[0] + "tasks: {ship: {deploys: production, run: ship}}"
        assert (await api.call("POST", "/api/v1/runs", data=text))[0] == 201
        for status, said in (
            await backfill(api, 1, 2),
            await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01"}),
        ):
            assert (status, "task 'ship' would replace the current deployment in production" in said["detail"]) == (
                422,
                True,
            )
        text = text.replace("{deploys:", "{when: .note == 'ship', deploys:")
        await api.call("POST", "/api/v1/runs", data=text)
        assert (await backfill(api, 1, 2))[0] == 201


async def test_scheduled_time_cannot_have_two_unfinished_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)

        async def run(key: str) -> int:
            return (await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01"}, headers={"Idempotency-Key": key}))[
                0
            ]

        assert [await run(key) for key in "aab"] == [201, 200, 409]
        failed = await work(agent, 1)
        assert await run("c") == 201
        status, said = await api.call("POST", f"/api/v1/runs/{failed.run_id}/retry")
        assert status == 409
        assert said["detail"].startswith("Orders#2 is a newer run for the same scheduled time and has not ended")


@pytest.mark.parametrize("is_of_repository", [False, True])
async def test_backfill_runs_count_in_statistics_only_without_other_runs(
    tmp_path: Path, is_of_repository: bool
) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        if is_of_repository:
            await a_repository(api)
            await push_orders(api)
        else:
            await api.call("POST", "/api/v1/runs", data=ORDERS)
        shown = []
        for body in ({"at": "2025-03-01"}, {}, {"at": "2025-03-02"}):
            await api.call("POST", f"{REPOSITORY_PATH if is_of_repository else PATH}/run", json=body)
            await work(agent)
            (pipeline,) = (await api.call("GET", "/api/v1/statistics"))[1]["items"]
            shown.append([one["number"] for one in pipeline["runs"]])
        assert shown == [[1], [2], [2]]


async def test_day_started_manually_while_a_backfill_is_planned_runs_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        plan = BackfillTrigger._plan

        async def plan_late(*arguments: Any) -> Any:
            monkeypatch.setattr(BackfillTrigger, "_plan", plan)
            await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01"})
            return await plan(*arguments)

        monkeypatch.setattr(BackfillTrigger, "_plan", plan_late)
        await backfill(api, 1, 2, only="missing")
        await progress(api, lambda one: one["running"])
        assert [script_of(await take(agent)) for _ in range(2)] == ["load 2025-03-01 none", "load 2025-03-02 none"]


LOAD = "name: Load\nretry: 0\nafter: Orders\nimage: busybox\nrun: sum {{ .schedule.date }}"


async def test_result_of_a_day_includes_its_downstream_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        for text in (ORDERS, LOAD):
            await api.call("POST", "/api/v1/runs", data=text)
        await backfill(api, 1, 3, stop_on_failure=True)
        await work(agent)
        follower = await take(agent)
        assert (await api.call("POST", f"{PATH}/run", json={"at": "2025-03-01"}))[0] == 409
        await agent.finish(follower, exit_code=1)
        found = await progress(api)
        assert (found["state"], found["failed"], await chosen(api, "failed")) == ("stopped", 1, [1])
        assert [one["state"] for one in (await api.call("GET", PATH))[1]["gaps"]] == ["failed", "missing"]
        await retry(api, follower.run_id)
        await work(agent)
        assert await chosen(api, "failed") == []

        await backfill(api, 1, 3, resume=True)
        assert script_of(await work(agent)) == "load 2025-03-02 none"
        follower = await take(agent)
        await progress(api, lambda one: one["running"])
        await api.call("DELETE", f"{PATH}/backfill")
        assert (await agent.receive(wire.Cancel)).attempt_id == follower.attempt_id
        await agent.finish(follower, exit_code=143)
        assert (await progress(api, lambda one: not one["running"]))["failed"] == 1


async def test_resumed_backfill_runs_failed_and_remaining_days(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        assert (await backfill(api, 1, 3, resume=True))[0] == 404
        await backfill(api, 1, 3)
        first = [(await work(agent)).scheduled for _ in "123"]
        await backfill(api, 1, 3, stop_on_failure=True)
        await work(agent)
        await work(agent, 1)
        await api.call("POST", "/api/v1/runs", data=ORDERS.replace("Europe/Berlin", "UTC"))
        assert (await backfill(api, 1, 4, resume=True))[0] == 409
        assert (await backfill(api, 1, 3, resume=True))[1]["total"] == 2
        assert [(await work(agent)).scheduled for _ in "23"] == first[1:]
        assert (await progress(api))["state"] == "finished"


async def test_older_agent_gets_no_day_whose_date_it_would_miscompute(tmp_path: Path) -> None:
    older = {"features": tuple(one for one in Feature if one is not Feature.DAYS)}
    async with a_master(tmp_path) as api, an_agent(api, **older) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-02"})
        await work(agent)
        await api.call("POST", "/api/v1/runs", data=ORDERS.replace("Europe/Berlin", "UTC"))
        for day in ("2025-03-01", "2025-03-03"):
            await api.call("POST", f"{PATH}/run", json={"at": day})
        assert (await work(agent)).scheduled.previous == "2025-03-01T23:30:00Z"
        async with an_agent(api, **ALL) as (newer, _):
            time = (await work(newer)).scheduled
        assert (time.date, time.at) == ("2025-03-01", "2025-02-28T23:30:00Z")


async def test_day_succeeds_once_a_second_retry_of_its_downstream_run_passes(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        for text in (ORDERS, LOAD):
            await api.call("POST", "/api/v1/runs", data=text)
        await backfill(api, 1, 1)
        await work(agent)
        follower = await work(agent, 1)
        for exit_code in (1, 0):
            await retry(api, follower.run_id)
            await work(agent, exit_code)
        assert await chosen(api, "failed") == []


async def test_a_resumed_backfill_waits_for_the_retry_of_its_failed_day(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        await backfill(api, 1, 2, stop_on_failure=True)
        await retry(api, (await work(agent, 1)).run_id)
        retried = await take(agent)
        assert (await backfill(api, 1, 2, resume=True))[1]["total"] == 2
        await agent.finish(retried, exit_code=1)
        assert [script_of(await work(agent)) for _ in "12"] == ["load 2025-03-01 none", "load 2025-03-02 none"]


async def test_retry_is_rejected_while_a_backfill_of_the_same_day_has_a_downstream_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=LOAD)
        await api.call("POST", "/api/v1/runs", data=ONCE.replace("enabled: false", "enabled: true") + "retry: 0")
        regular = await work(agent, 1)
        dates = {"from": regular.scheduled.date, "to": regular.scheduled.date}
        await api.call("POST", "/api/v1/runs", data=ORDERS.replace("Europe/Berlin", "UTC"))
        await api.call("POST", f"{PATH}/backfill", json=dates | {"only": "failed"})
        await work(agent)
        follower = await take(agent)
        assert (await api.call("POST", f"/api/v1/runs/{regular.run_id}/retry", json={}))[0] == 409
        await agent.finish(follower)
        assert (await progress(api))["succeeded"] == 1


async def test_downstream_failure_counts_for_a_day_older_than_the_stored_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TIME_RESULTS_KEPT", 2)
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        await backfill(api, 5, 6)
        for _ in "56":
            await work(agent)
        await api.call("POST", "/api/v1/runs", data=LOAD)
        await backfill(api, 1, 2)
        scripts = [script_of(await work(agent, exit_code)) for exit_code in (0, 1, 0, 0)]
        assert [script.split()[0] for script in scripts] == ["load", "sum", "load", "sum"]
        assert (await progress(api))["failed"] == 1


async def test_runs_of_a_schedule_list_task_states_even_after_compaction(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        await backfill(api, 1, 4)
        done = [await work(agent, code) for code in (0, 1, 1, 0)]
        await progress(api)
        await retry(api, done[1].run_id)
        retried = await api.ended((await work(agent)).run_id)
        await api.call("DELETE", f"/api/v1/runs/{done[3].run_id}")
        _, page = await api.call("GET", f"{PATH}/runs?limit=3")
        (name,) = (task["name"] for task in retried["tasks"])
        assert [(one["nominal"][:13], one["run"]["id"], one["tasks"]) for one in page["items"]] == [
            ("2025-03-02T23", done[2].run_id, [{"name": name, "state": "failed"}]),
            ("2025-03-01T23", retried["id"], [{"name": name, "state": "succeeded"}]),
        ]
        _, rest = await api.call("GET", f"{PATH}/runs?cursor={page['next']}")
        assert ([one["run"]["id"] for one in rest["items"]], rest["next"]) == ([done[0].run_id], None)
        assert await compact_history(api.master.context.replica) > 0
        assert (await api.call("GET", f"{PATH}/runs?limit=3"))[1] == page


async def test_days_before_the_creation_are_listed_only_if_they_have_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, **ALL) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS.replace("30 0 * * *", "30 0,12 * 3 *"))
        assert (await api.call("GET", f"{PATH}/days?since_creation=1"))[1]["next"] is None
        await api.call("POST", f"{PATH}/run", json={"at": "2025-03-04T12:30:00+01:00"})
        await api.ended((await work(agent)).run_id)
        assert (await api.call("GET", f"{PATH}/days?since_creation=1"))[1]["next"] == "2025-03-04"
        _, page = await api.call("GET", f"{PATH}/days?since_creation=1&cursor=2025-03-10")
        shown = [(one["date"], one["counts"], one["occurrences"]) for one in page["items"]]
        assert (shown, page["next"]) == ([("2025-03-04", {"succeeded": 1}, 2)], None)


def test_day_of_the_creation_counts_only_the_later_times_as_missing() -> None:
    created_at = int(datetime(2025, 3, 4, 19, tzinfo=UTC).timestamp() * 1000)  # 20:00 in Berlin
    timeline = Timeline(Schedule(cron="30 * * * *", timezone="Europe/Berlin"), [])
    items, _ = _page_of_days(timeline, date(2025, 3, 1), date(2025, 3, 5), created_at, END)
    assert [(one["date"], one["counts"]) for one in items] == [
        ("2025-03-05", {"missing": 24}),
        ("2025-03-04", {"missing": 4}),
    ]

"""Tests of corrected dates over the HTTP API of a real master: waits, backfills and retries. The agents are fake."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.features import Feature
from tests.support import nightly
from tests.support.master.api.chains import retry, work
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.history import compact_history
from tests.support.master.triggers.corrections import Corrections

HEAD = "image: busybox\nretry: 0\n"
DAILY = "schedule: {cron: '30 2 * * *', timezone: Europe/Berlin, enabled: false}\n"
ORDERS = f"name: Orders\n{HEAD}{DAILY}run: export"
WEEKLY = f"""name: Weekly\n{HEAD}schedule: {{cron: '0 6 * * 1,4', enabled: false}}
tasks:
  inputs: {{wait: {{runs: [Orders], timeout: 9h}}}}
  sum: {{needs: inputs, run: sum}}
  publish: {{needs: sum, run: publish}}
"""


class Team(NamedTuple):
    api: Api
    agent: FakeAgent

    async def call(self, method: str, path: str, **given: Any) -> Any:
        status, answer = await self.api.call(method, f"/api/v1/{path}", **given)
        assert status < 300, answer
        await asyncio.sleep(1)
        return answer

    async def run_at(self, name: str, day: int, *exit_codes: int) -> str:
        run = await self.call("POST", f"schedules/{name}/run", json={"at": f"2025-03-{day:02}"})
        await self.work(*exit_codes)
        return str(run["id"])

    async def work(self, *exit_codes: int) -> None:
        for code in exit_codes:
            await work(self.agent, b"x", exit_code=code)
        await asyncio.sleep(1)

    async def backfill(self, name: str, first: int, last: int, **options: object) -> None:
        body = {"from": f"2025-03-{first:02}", "to": f"2025-03-{last:02}", **options}
        await self.call("POST", f"schedules/{name}/backfill", json=body)

    async def progress(self, name: str) -> tuple[str, int, int]:
        backfill = (await self.call("GET", f"schedules/{name}"))["backfill"]
        return backfill["state"], backfill["succeeded"], backfill["failed"]

    async def first_task(self, run_id: str) -> Any:
        return (await self.api.run(run_id))["tasks"][0]

    async def preview(self, run_id: str, query: str = "") -> tuple[list[str], list[str]]:
        answer = await self.call("GET", f"runs/{run_id}/retry?{query}")
        return answer["also_repeated"], codes_of(answer)

    async def refusal(self, run_id: str) -> Any:
        """Return the problem with which both a retry and its preview are refused."""
        _, previewed = await self.api.call("GET", f"/api/v1/runs/{run_id}/retry?all=1")
        status, problem = await retry(self.api, run_id)
        assert (status, previewed.get("detail")) == (409, problem.get("detail")), problem
        return problem

    async def failed_week(self) -> str:
        """Export March 4 to 6, and return a run of Weekly for these dates whose last task has failed."""
        await self.call("POST", "runs", data=WEEKLY)
        for day in (4, 5, 6):
            await self.run_at("Orders", day, 0)
        return await self.run_at("Weekly", 6, 0, 1)


def codes_of(answer: Any) -> list[str]:
    return [one["code"] for one in answer["warnings"]]


@pytest.fixture
async def team(tmp_path: Path) -> AsyncIterator[Team]:
    async with a_master(tmp_path, lease=3_600) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.call("POST", "/api/v1/runs", data=ORDERS)
        yield Team(api, agent)


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 30)))
async def test_every_date_ends_with_its_newest_inputs_and_code(tmp_path: Path, seed: int) -> None:
    async with a_master(tmp_path, lease=3_600) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        corrections = Corrections(api, agent, seed)
        await corrections.live(stories=nightly.seeds(3, 9))
    assert corrections.violations == set()
    assert corrections.reached["a retry is refused"] > 0


async def test_a_partial_retry_repeats_a_wait_if_any_of_its_runs_was_replaced(team: Team) -> None:
    week = await team.failed_week()
    await team.run_at("Orders", 3, 0)
    await team.call("DELETE", "runs/Orders%232")
    await compact_history(team.api.master.context.replica)
    assert await team.preview(week) == ([], [])
    _, second = await retry(team.api, week, {"failed": True})
    await team.work(1)

    await team.run_at("Orders", 4, 0)
    await compact_history(team.api.master.context.replica)
    shown = await team.api.run(second["id"])
    accepted = [(one["number"], one["date"], one["is_replaced"]) for one in shown["tasks"][0]["awaited_runs"]]
    assert accepted == [(1, "2025-03-04", True), (None, None, False), (3, "2025-03-06", False)]
    assert codes_of(shown) == ["replaced-input"]
    assert await team.preview(second["id"]) == (["inputs", "sum"], [])
    _, third = await retry(team.api, second["id"], {"failed": True})
    await team.work(0, 0)
    shown = await team.api.run(third["id"])
    assert (shown["state"], shown["warnings"], shown["tasks"][0]["awaited_runs"][0]["number"]) == ("succeeded", [], 5)


async def test_a_wait_from_before_the_upgrade_is_repeated_too(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(versions, "ACCEPTED_RUNS_SINCE", versions.NEWEST + 1)
        week = await team.failed_week()
    assert [one["number"] for one in (await team.first_task(week))["awaited_runs"]] == [3]
    assert await team.preview(week) == ([], [])
    await team.run_at("Orders", 4, 0)
    assert await team.preview(week) == (["inputs", "sum"], [])


async def test_an_expired_result_is_not_a_replaced_one(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TIME_RESULTS_KEPT", 3)
    week = await team.failed_week()
    await team.run_at("Orders", 7, 0)
    assert await team.preview(week) == ([], [])


async def test_a_wait_holds_for_the_remaining_dates_of_a_backfill_until_it_is_cancelled(team: Team) -> None:
    await team.failed_week()
    await team.run_at("Orders", 3)  # the backfill waits for this run, so cancelling it ends none
    await team.backfill("Orders", 3, 5)
    week = await team.run_at("Weekly", 6)
    assert "Orders of 2025-03-04 (a backfill has still to run it)" in (await team.first_task(week))["reason"]
    await team.call("DELETE", "schedules/Orders/backfill")
    assert (await team.first_task(week))["state"] == "succeeded"


async def test_a_stopped_backfill_holds_a_wait_until_it_is_cancelled(team: Team) -> None:
    await team.failed_week()
    await team.backfill("Orders", 3, 5, stop_on_failure=True)
    await team.work(1)
    assert (await team.progress("Orders"))[0] == "stopped"
    week = await team.run_at("Weekly", 6)
    assert "Orders of 2025-03-04 (a backfill stopped before it; use" in (await team.first_task(week))["reason"]
    await team.call("DELETE", "schedules/Orders/backfill")
    assert (await team.first_task(week))["state"] == "succeeded"


async def test_dates_that_a_backfill_skips_do_not_hold_a_wait(team: Team) -> None:
    week = await team.failed_week()
    await team.backfill("Orders", 3, 7, only="missing")
    assert await team.preview(week) == ([], [])
    assert (await team.first_task(await team.run_at("Weekly", 6)))["state"] == "succeeded"


@pytest.mark.parametrize("parallel", [1, 3])
async def test_a_backfill_that_waits_for_its_previous_day_runs_in_order(team: Team, parallel: int) -> None:
    wait = "{runs: [Balance], date: '{{ .schedule.date - 1 }}', timeout: 9h}"
    tasks = f"before: {{when: .schedule.date > '2025-03-29', wait: {wait}}}, carry: {{needs: before, run: carry}}"
    await team.call("POST", "runs", data=f"name: Balance\n{HEAD}{DAILY}tasks: {{{tasks}}}")
    for _ in range(2):
        await team.backfill("Balance", 29, 31, parallel=parallel)
        done = [await work(team.agent, b"x") for _ in range(3)]
        await team.work()
        assert [one.scheduled.date for one in done] == ["2025-03-29", "2025-03-30", "2025-03-31"]
        assert (await team.first_task(done[2].run_id))["awaited_runs"][0]["id"] == done[1].run_id
        assert await team.progress("Balance") == ("finished", 3, 0)


async def test_a_downstream_run_does_not_wait_for_the_backfill_that_waits_for_it(team: Team) -> None:
    tasks = "a: {run: a}, b: {needs: a, wait: {runs: [Orders], timeout: 9h}}"
    await team.call("POST", "runs", data=f"name: Load\n{HEAD}after: Orders\ntasks: {{{tasks}}}")
    await team.run_at("Orders", 4, 0)
    await team.backfill("Orders", 4, 4)
    await team.work(0, 0, 0)
    assert await team.progress("Orders") == ("finished", 1, 0)


async def test_a_wait_for_the_own_time_is_refused(team: Team) -> None:
    def waiting(date: str, name: str = "Self") -> str:
        return f"name: Self\n{HEAD}{DAILY}tasks: {{w: {{wait: {{runs: [{name}], timeout: 9h{date}}}}}}}"

    for date in ("", ", date: '{{ .schedule.date }}'", ", date: '{{ .schedule.date + 1 }}'"):
        status, answer = await team.api.call("POST", "/api/v1/runs", data=waiting(date))
        assert (status, "cannot wait for its own time" in str(answer)) == (422, True)
    await team.call("POST", "runs", data=f"name: Next\n{HEAD}after: Self\nrun: next")
    for text in (waiting(", date: 2025-03-04"), waiting("", "Next")):
        await team.call("POST", "runs", data=text)
        assert "cannot wait for its own time" in (await team.api.run(await team.run_at("Self", 4)))["reason"]


async def test_a_retry_is_refused_if_its_date_has_a_newer_successful_run(team: Team) -> None:
    first = await team.run_at("Orders", 4, 0)
    await team.run_at("Orders", 5, 0)
    assert await team.preview(first, "all=1") == ([], [])
    newer = await team.run_at("Orders", 4)
    assert (
        "Orders#3 is a newer run for the same scheduled time and has not ended" in (await team.refusal(first))["detail"]
    )
    await team.work(0)
    assert await team.preview(newer, "all=1") == ([], [])
    await team.run_at("Orders", 4, 1)
    await compact_history(team.api.master.context.replica)
    refusal = await team.refusal(first)
    assert "Orders#3 is a newer run for the same scheduled time and has succeeded" in refusal["detail"]

    name, _, at = refusal["hint"].rstrip("`").split()[-3:]
    fresh = await team.call("POST", f"schedules/{name}/run", json={"at": at})
    assert fresh["scheduled_at"] == (await team.api.run(first))["scheduled_at"]
    await team.work(0)
    await team.call("DELETE", f"runs/{fresh['id']}")
    assert fresh["id"] in (await team.refusal(newer))["detail"]


async def test_a_date_is_retried_until_one_of_its_runs_succeeds(team: Team) -> None:
    for _ in range(2):
        await team.run_at("Orders", 4, 1)
    for title, exit_code in (("Orders#1", 1), ("Orders#2", 1), ("Orders#3", 0)):
        assert (await retry(team.api, title))[0] == 201
        await team.work(exit_code)
    for number in (1, 2, 3, 4):
        assert "Orders#5 is a newer run" in (await team.refusal(f"Orders%23{number}"))["detail"]
    assert (await retry(team.api, "Orders#5"))[0] == 201


async def test_a_retry_of_a_downstream_run_is_refused_once_its_date_has_run_again(team: Team) -> None:
    await team.call("POST", "runs", data=f"name: Load\n{HEAD}after: Orders\nrun: load")
    await team.run_at("Orders", 4, 0, 1)
    assert codes_of((await retry(team.api, "Load#1"))[1]) == []
    await team.work(0)
    assert await team.preview("Load%232", "all=1") == ([], [])
    assert "Load#2 is a newer run" in (await team.refusal("Load%231"))["detail"]
    await team.run_at("Orders", 4, 0, 1)
    assert "Orders#2 is a newer run" in (await team.refusal("Load%232"))["detail"]
    assert (await retry(team.api, "Load#3"))[0] == 201


@pytest.mark.parametrize("has_older_masters", [False, True])
async def test_a_retry_is_refused_while_another_retry_of_the_run_is_unfinished(
    team: Team, has_older_masters: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "RETRY_RULES_SINCE", versions.NEWEST + has_older_masters)
    for _ in range(2):
        await team.call("POST", "runs", data=f"name: Pay\n{HEAD}run: pay")
        await team.work(1)
    statuses = [(await retry(team.api, "Pay#1", headers={"Idempotency-Key": "k"}))[0] for _ in range(2)]
    assert statuses == [201, 200]
    assert (await team.refusal("Pay%231"))["detail"] == "Pay#3 already retries this run, and has not ended"
    await team.work(1)
    assert [(await retry(team.api, title))[0] for title in ("Pay#3", "Pay#2")] == [201, 201]
    for number in (1, 3):
        assert "Pay#4 already retries" in (await team.refusal(f"Pay%23{number}"))["detail"]
    await team.work(0, 0)
    assert (await retry(team.api, "Pay#1"))[0] == 201


@pytest.mark.parametrize("body", [{"action": "Tax"}, {"definition": f"name: Sales\n{HEAD}tasks: {{t: {{call: Tax}}}}"}])
async def test_a_retry_warns_while_an_action_has_other_code(team: Team, body: dict[str, str]) -> None:
    await team.call("PUT", "actions/Tax", data=f"name: Tax\n{HEAD}run: old")
    run = await team.call("POST", "runs", json=body)
    await team.work(1)
    for code, expected in (("old", []), ("new", ["newer-action"]), ("old", [])):
        await team.call("PUT", "actions/Tax", data=f"name: Tax\n{HEAD}run: {code}")
        _, run = await retry(team.api, run["id"], {"failed": True})
        assert codes_of(run) == expected
        await team.work(1)


async def test_a_backfill_counts_a_day_that_a_later_run_has_fixed(team: Team) -> None:
    await team.run_at("Orders", 3, 1)
    await team.backfill("Orders", 4, 6)
    await team.work(1, 0, 1)
    await retry(team.api, "Orders#2")
    assert await team.progress("Orders") == ("finished", 1, 2)
    await team.work(0)
    assert await team.progress("Orders") == ("finished", 2, 1)
    await team.run_at("Orders", 6, 0)
    assert await team.progress("Orders") == ("finished", 3, 0)


async def test_a_waiting_run_names_the_command_that_fills_its_gap(team: Team) -> None:
    await team.call("POST", "runs", data=WEEKLY)
    week = await team.run_at("Weekly", 6)
    assert (
        "(no run; run it with `pistage schedule run Orders --at 2025-03-04`)" in (await team.first_task(week))["reason"]
    )
    await team.run_at("Orders", 4)
    assert "2025-03-04 (running)" in (await team.first_task(week))["reason"]
    await team.work(1)
    assert (
        "(failed; run it with `pistage schedule run Orders --at 2025-03-04`)" in (await team.first_task(week))["reason"]
    )

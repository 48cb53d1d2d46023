"""Tests of `after` triggers, which start a downstream pipeline when a run of another pipeline finishes.

They set these rules over the HTTP API of real masters, and cover errors and failover.
"""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import limits
from pistage.core.features import Feature
from pistage.errors import Code, PistageError
from pistage.master.triggers.afters import AfterRunsTrigger
from tests.support.chaos.cluster import until
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.three_masters import three_masters
from tests.support.master.triggers.outcomes import BUILD, run_one, see_through, shown

DEPLOY = "name: Deploy\nimage: busybox\nrun: echo {{ .to }}\nretry: 0\nafter: Build\nwith: {to: here}\n"


async def put(api: Api, text: str = DEPLOY, **more: Any) -> dict[str, Any]:
    status, made = await api.call("POST", "/api/v1/runs", json={"definition": text} | more)
    assert status == 201, made
    return dict(made)


async def test_finished_run_starts_its_downstream_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        made = await put(api, **{"with": {"to": "there"}})
        assert (made["schedules"], made["after"]["after"]) == ([], [{"pipeline": "Build", "state": "succeeded"}])
        assert (await api.call("GET", "/api/v1/runs"))[1]["items"] == []
        build = await run_one(api, agent)
        deploy = await api.ended(await see_through(agent))
        assert (deploy["name"], deploy["state"]) == ("Deploy", "succeeded")
        assert deploy["started_by"] == {"kind": "run", "name": "Build#1", "nominal": None, "run": build["id"]}
        _, plan = await api.call("GET", f"/api/v1/runs/{deploy['id']}/plan")
        assert plan["plan"]["tasks"][0]["body"]["children"][0]["script"] == "echo there"
        await run_one(api, agent, exit_code=1)
        assert len((await api.call("GET", "/api/v1/runs"))[1]["items"]) == 3
        (latest,) = (await api.call("GET", "/api/v1/afters/Deploy"))[1]["latest"]
        assert (latest["outcome"], latest["run"]["id"], latest["after"]["id"]) == ("ran", deploy["id"], build["id"])


async def test_an_after_rule_that_cannot_be_planned_records_the_reason(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await api.call("PUT", "/api/v1/actions/Hello", data=b"name: Hello\nimage: busybox\nrun: echo\n")
        await put(api, "name: Deploy\nafter: Build\nuses:\n  main: [{dep: Hello}]\n")
        await api.call("DELETE", "/api/v1/actions/Hello")
        await run_one(api, agent)
        latest = await shown(api, "Deploy", lambda latest: latest[0]["outcome"] != "due")
        assert (latest["outcome"], latest["run"]["state"], "'Hello'" in latest["reason"]) == ("failed", "failed", True)


async def test_notification_is_sent_if_a_downstream_run_cannot_start(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path, notice_allow=("127.0.0.0/8",)) as api:
        # Notified only by pipelines that name the channel.
        await api.call("PUT", "/api/v1/notices/ops", json={"url": receiver.url, "pipelines": []})
        await api.call("PUT", "/api/v1/actions/Hello", data=b"name: Hello\nimage: busybox\nrun: echo\n")
        await put(api, "name: Deploy\nafter: {pipeline: Build, state: ended}\nnotify: ops\nuses: {g: [{dep: Hello}]}\n")
        await api.call("DELETE", "/api/v1/actions/Hello")
        build = await api.submit(BUILD)
        await api.call("POST", f"/api/v1/runs/{build['id']}/cancel")
        await receiver.until(bool)
        run = json.loads(receiver.got[0].body)["run"]
        assert (run["name"], run["state"], "no action" in run["reason"]) == ("Deploy", "failed", True)


async def test_pipeline_with_an_after_trigger_can_be_run_manually_or_replaced(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        status, run = await api.call("POST", "/api/v1/runs?now=1", data=DEPLOY.encode())
        assert (status, run["started_by"]["kind"]) == (201, "api")
        made = await put(api, DEPLOY.replace("after: Build", "after: Test\nschedule: '@daily'"))
        assert (len(made["schedules"]), made["after"]["after"][0]["pipeline"]) == (1, "Test")
        made = await put(api, DEPLOY.replace("after: Build", "schedule: '@daily'"))
        assert (len(made["schedules"]), made["after"]) == (1, None)
        assert (await api.call("GET", "/api/v1/afters"))[1]["items"] == []
        made = await put(api)
        assert (made["schedules"], made["after"]["name"]) == ([], "Deploy")
        assert (await api.call("GET", "/api/v1/schedules"))[1]["items"] == []
        assert (await api.call("DELETE", "/api/v1/afters/Deploy"))[0] == 204
        assert (await api.call("DELETE", "/api/v1/afters/Deploy"))[0] == 404
        assert (await api.call("GET", "/api/v1/afters/Deploy"))[0] == 404


async def test_circular_and_impossible_after_rules_are_refused(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await put(api)
        circle = BUILD + "after: {pipeline: Deploy, state: ended}\n"
        status, problem = await api.call("POST", "/api/v1/runs", data=circle.encode())
        assert (status, "Build → Deploy → Build" in problem["detail"]) == (409, True)
        for text in (DEPLOY.replace("with: {to: here}\n", ""), DEPLOY.replace("image: busybox", "image: 5")):
            assert (await api.call("POST", "/api/v1/runs", data=text.encode()))[0] == 422
        assert (await api.call("GET", "/api/v1/runs"))[1]["items"] == []


async def test_after_rules_are_paged_by_name(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for name in ("a", "b", "c"):
            await put(api, DEPLOY.replace("Deploy", name))
        _, first = await api.call("GET", "/api/v1/afters?limit=2")
        _, rest = await api.call("GET", f"/api/v1/afters?limit=2&cursor={first['next']}")
        assert [one["name"] for one in first["items"] + rest["items"]] == ["a", "b", "c"]
        assert rest["next"] is None


async def test_after_rule_is_retried_only_after_transient_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = [PistageError(Code.UNAVAILABLE, "no majority"), PistageError(Code.TOO_LARGE, "too much of it")]
    whole = AfterRunsTrigger._propose

    async def refused_at_first(self: AfterRunsTrigger, command: Any, runs: Any) -> None:
        if refusals:
            raise refusals.pop(0)
        await whole(self, command, runs)

    monkeypatch.setattr(AfterRunsTrigger, "_propose", refused_at_first)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await put(api)
        await run_one(api, agent)
        latest = await shown(api, "Deploy", lambda latest: latest[0]["outcome"] != "due")
        assert (latest["outcome"], latest["reason"]) == ("failed", "too much of it")


async def test_the_next_leader_starts_due_after_runs_exactly_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first leader sees the runs finish, but is patched so that it starts no downstream runs."""
    async with three_masters(tmp_path) as masters:
        leader = await masters.leader()
        await put(leader)
        silent = masters.up[leader.url].context.after_runs_trigger

        async def nothing(due: Any, source: str) -> None:
            await asyncio.sleep(3600)

        monkeypatch.setattr(silent, "_fire", nothing)
        async with an_agent(leader) as (agent, _):
            for _ in range(3):
                await run_one(leader, agent)
            _, after = await leader.call("GET", "/api/v1/afters/Deploy")
            assert [one["outcome"] for one in after["latest"]] == ["due"] * 3
        await masters.stop(leader.url)
        api = await masters.leader(other_than=leader.url)
        await shown(api, "Deploy", lambda latest: all(one["outcome"] == "ran" for one in latest))
        items = (await api.call("GET", "/api/v1/runs?name=Deploy"))[1]["items"]
        assert sorted(one["started_by"]["name"] for one in items) == ["Build#1", "Build#2", "Build#3"]


async def test_after_rule_warns_about_an_unknown_pipeline(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        (warning,) = (await put(api))["warnings"]
        assert (warning["code"], "'Build'" in warning["message"]) == ("no-pipeline", True)
        await api.submit(BUILD)
        assert (await put(api))["warnings"] == []
        (warning,) = (await put(api, DEPLOY.replace("after: Build", "after: build")))["warnings"]
        assert warning["hint"] == "did you mean 'Build'?"


async def test_each_downstream_run_reads_its_own_upstream_run(tmp_path: Path) -> None:
    seen = "{{ .after.run }} {{ .after.with.day }} {{ .after.tasks.load.state }} {{ .after.tasks.load.outputs.rows }}"
    load = "name: Load\nimage: busybox\ntasks: {load: {run: 'echo {{ .day }}', outputs: {rows: {default: none}}}}\n"
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await put(api, f"name: Report\nimage: busybox\nafter: Load\ntitle: '{seen}'\nrun: env\n")
        for day in ("first", "second"):
            upstream = await put(api, load, **{"with": {"day": day}})
            await see_through(agent)
            assert (await api.ended(await see_through(agent)))["title"] == f"{upstream['id']} {day} succeeded none"


async def test_a_default_does_not_hide_oversized_upstream_outputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "READ_OUTPUTS_CHARS_MAX", 10)
    seen = "{{ .after.tasks.main.outputs.rows | default(0) }}"
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await put(api, f"name: Report\nimage: busybox\nafter: Load\nenv: {{ROWS: '{seen}'}}\nrun: env\n")
        await put(api, "name: Load\nimage: busybox\ntasks: {main: {run: x, outputs: [rows]}}\n")
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign, outputs='{"rows": "more than ten"}')

        async def failed_runs() -> Any:
            return (await api.call("GET", "/api/v1/runs?state=failed"))[1]["items"]

        await until(failed_runs, 30)
        (report,) = await failed_runs()
        assert report["name"] == "Report" and "too large" in report["reason"]

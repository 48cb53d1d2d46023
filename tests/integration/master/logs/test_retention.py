"""Tests of log retention, which deletes (drops) the logs of runs beyond the configured limits, with real masters.

Dropped logs are removed from disk permanently. A run that a user has pinned keeps its logs.
"""

import itertools
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.retention import ALL_PIPELINES, EndedRun
from pistage.master.logs.follower_feed import ReplicationTiming
from pistage.master.service import Master
from pistage.master.state.queries import log_queries, retention_queries
from pistage.wire.log_replication import Copy
from tests.support.master.api.chains import failed_chain, retry, work
from tests.support.master.fakes import TOKEN, Api, a_master, an_agent
from tests.support.master.logs.replicas import SHORT_WAITS, a_group, put
from tests.support.master.logs.retention import a_run, has_output, keep
from tests.support.master.state.query_plans import Explained
from tests.support.master.three_masters import three_masters
from tests.support.waiting import until

OTHER = "name: Other\nimage: busybox\nrun: echo\nretry: 0\n"


async def events_of(api: Api, run: dict[str, Any]) -> list[str]:
    _, listed = await api.call("GET", f"/api/v1/runs/{run['id']}/events")
    return [event["kind"] for event in listed["items"]]


async def test_new_limit_drops_excess_logs_immediately_with_a_reason(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        first, second = await a_run(api, agent, b"1" * 10), await a_run(api, agent, b"2" * 20)
        other = await a_run(api, agent, text=OTHER)
        assert (first["output_bytes"], first["output_dropped_at"], first["is_pinned"]) == (10, None, False)
        said = await keep(api, runs_max=1)
        assert said == {
            "name": "Hello",
            "age_s": 90 * 86_400,
            "bytes_max": None,
            "runs_max": 1,
            "is_set": True,
            "runs": 2,
            "output_bytes": 30,
            "history_age_s": None,
            "history_runs_max": None,
        }
        await until(lambda: not has_output(tmp_path, first))
        assert has_output(tmp_path, second) and has_output(tmp_path, other)
        shown = await api.run(first["id"])
        assert shown["output_dropped_reason"] == "only the newest 1 run of its pipeline is kept"
        assert shown["output_dropped_at"] >= shown["finished_at"] and shown["output_bytes"] == 10
        assert (await events_of(api, first))[-1] == "output_dropped"
        _, listed = await api.call("GET", "/api/v1/runs?name=Hello")
        assert [run["output_dropped_at"] is None for run in listed["items"]] == [True, False]
        assert (await retain(api, "Hello"))["runs"] == 1


async def retain(api: Api, name: str) -> dict[str, Any]:
    _, listed = await api.call("GET", "/api/v1/retention")
    return next(dict(item) for item in listed["items"] if item["name"] == name)


async def test_pipeline_limits_override_the_general_retention(
    tmp_path: Path,
) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        runs = [await a_run(api, agent, bytes(10)) for _ in range(4)]
        other = await a_run(api, agent, text=OTHER)
        await keep(api, "Hello", age_s=None, bytes_max=25)
        await until(lambda: not has_output(tmp_path, runs[1]))
        assert [has_output(tmp_path, run) for run in runs] == [False, False, True, True]
        await keep(api, ALL_PIPELINES, age_s=0.001)
        await until(lambda: not has_output(tmp_path, other))
        assert (await api.run(other["id"]))["output_dropped_reason"] == "it ended more than 0.001 seconds ago"
        assert [has_output(tmp_path, run) for run in runs] == [False, False, True, True]
        assert (await api.call("DELETE", "/api/v1/retention/Hello"))[0] == 204
        await until(lambda: not any(has_output(tmp_path, run) for run in runs))


async def test_retention_is_checked_regularly_and_by_every_new_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await keep(api, runs_max=1)
        runs = [await a_run(api, agent) for _ in range(2)]
    monkeypatch.setattr("pistage.master.logs.retention._CHECK_EVERY_S", 0.05)
    async with a_master(tmp_path) as api, an_agent(api, agent.id) as (agent, _):
        await until(lambda: not has_output(tmp_path, runs[0]))
        runs.append(await a_run(api, agent))
        await until(lambda: not has_output(tmp_path, runs[1]))
        assert has_output(tmp_path, runs[2])


async def test_a_pinned_run_stays_until_it_is_unpinned(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old, new = await a_run(api, agent), await a_run(api, agent)
        status, shown = await api.call("POST", f"/api/v1/runs/{old['id']}/pin")
        assert (status, shown["is_pinned"]) == (200, True)
        await keep(api, age_s=0.001)
        await until(lambda: not has_output(tmp_path, new))
        assert has_output(tmp_path, old)
        status, refused = await api.call("POST", f"/api/v1/runs/{new['id']}/pin")
        assert status == 409 and "its logs were deleted: it ended more than" in refused["detail"]
        status, shown = await api.call("POST", f"/api/v1/runs/{old['id']}/unpin")
        assert (status, shown["is_pinned"]) == (200, False)
        await until(lambda: not has_output(tmp_path, old))


async def test_logs_of_reused_tasks_are_retained_while_the_retry_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await failed_chain(api, agent)
        _, again = await retry(api, old["id"], {"failed": True})
        assign = await agent.receive(wire.Assign)
        other = await a_run(api, agent, text=OTHER)
        await keep(api, ALL_PIPELINES, age_s=0.001)
        await until(lambda: not has_output(tmp_path, other))
        assert has_output(tmp_path, old)
        await agent.accept(assign)
        await agent.finish(assign, exit_code=1)
        await api.ended(again["id"])
        await keep(api, ALL_PIPELINES, age_s=0.001)
        await until(lambda: not has_output(tmp_path, old))


async def test_logs_of_many_runs_are_dropped_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.logs.retention.DROPS_MAX", 2)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        runs = [await a_run(api, agent) for _ in range(6)]
        others = [await a_run(api, agent, text=OTHER) for _ in range(3)]
        proposed = []
        master: Master = api.master  # type: ignore[attr-defined]
        master.context.replica.on_applied(lambda outcome: proposed.append(outcome.dropped))
        await keep(api, ALL_PIPELINES, runs_max=1)
        await until(lambda: not any(has_output(tmp_path, run) for run in [*runs[:-1], *others[:-1]]))
        assert has_output(tmp_path, runs[-1]) and has_output(tmp_path, others[-1])
        assert [len(dropped) for dropped in proposed if dropped] == [2, 2, 2, 1]


async def test_logs_dropped_while_a_master_was_down_are_removed_at_start(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old, new = await a_run(api, agent), await a_run(api, agent)
        await keep(api, runs_max=1)
        await until(lambda: not has_output(tmp_path, old))
    directory = tmp_path / "logs"
    for left in (
        directory / old["id"],
        directory / f"{old['id']}.removed",
    ):  # one left from before a removal, and one from the middle of it
        left.mkdir(exist_ok=True)  # the master may have stopped in the middle of the removal and left this directory
        (left / "index").write_bytes(b"")
    async with a_master(tmp_path) as api:
        await until(lambda: not has_output(tmp_path, old) and not (directory / f"{old['id']}.removed").exists())
        assert has_output(tmp_path, new)
        status, text = await api.call("GET", f"/api/v1/runs/{new['id']}/logs")
        assert (status, text) == (200, "hello\n")


async def test_reading_dropped_logs_returns_404_with_time_and_reason(tmp_path: Path) -> None:
    kinds = ("text/plain", "application/octet-stream", "application/x-ndjson", "text/event-stream")
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await a_run(api, agent)
        await a_run(api, agent)
        await keep(api, runs_max=1)
        await until(lambda: not has_output(tmp_path, old))
        for accept, query in itertools.product(kinds, ("", "?follow=1", "?grep=hello", "?offset=-1&by=line")):
            status, refused = await api.call("GET", f"/api/v1/runs/{old['id']}/logs{query}", headers={"Accept": accept})
            if (status, "grep" in query or "by" in query) == (400, True):
                continue  # event streams do not support line queries
            assert (status, refused["code"]) == (404, "not_found")
            told = refused["detail"]
            assert told.startswith("the logs of Hello#1 were deleted at 20") and told.endswith(
                "1 run of its pipeline is kept"
            )


async def test_retry_shows_a_gap_if_the_logs_of_its_reused_tasks_were_deleted(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await failed_chain(api, agent)
        _, again = await retry(api, old["id"], {"failed": True})
        await work(agent, b"built\n")
        await work(agent, b"shipped\n")
        await api.ended(again["id"])
        await keep(api, "Chain", runs_max=1)
        await until(lambda: not has_output(tmp_path, old))
        url = f"/api/v1/runs/{again['id']}/logs"
        sentence = "the logs of Chain#1 were deleted at 20"
        _, text = await api.call("GET", url)
        gap, *rest = text.splitlines()
        assert gap.startswith(f"[{sentence}") and rest == ["built", "shipped"]
        assert await api.call("GET", url, headers={"Accept": "application/octet-stream"}) == (200, "built\nshipped\n")
        assert (await api.call("GET", url + "?task=build"))[1] == "built\n"
        _, told = await api.call("GET", url, headers={"Accept": "application/x-ndjson"})
        first, *others = [json.loads(line) for line in told.splitlines()]
        assert (first["kind"], first["task"], first["reason"], first["missing"]) == ("gap", "fetch", "retention", None)
        assert [one["text"] for one in others] == ["built\n", "shipped\n"]
        _, told = await api.call("GET", url + "?follow=1", headers={"Accept": "text/event-stream"})
        assert told.count("event: gap\n") == 1 and told.count(sentence) == 1 and told.count("event: output") == 2


async def test_a_failed_removal_is_retried_and_does_not_stop_the_master(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.logs.retention._RETRY_S", 0.01)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        old = await a_run(api, agent)
        await a_run(api, agent)
        failures = []

        def rename(path: Path, target: Path) -> None:
            failures.append(path)
            if len(failures) > 2:
                monkeypatch.setattr(Path, "rename", original)
            raise OSError(28, "No space left on device")

        original = Path.rename
        monkeypatch.setattr(Path, "rename", rename)
        await keep(api, runs_max=1)
        await until(lambda: not has_output(tmp_path, old))
        assert len(failures) == 3 and await a_run(api, agent)


async def test_retention_api_lists_usage_and_validates_settings(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        await a_run(api, agent, bytes(7))
        await a_run(api, agent, bytes(5), OTHER)
        unsaid = {"age_s": 90 * 86_400, "bytes_max": None, "runs_max": None}
        unsaid |= {"history_age_s": None, "history_runs_max": None}
        _, listed = await api.call("GET", "/api/v1/retention")
        assert listed["items"] == [{"name": "*", "is_set": False, "runs": 2, "output_bytes": 12} | unsaid]
        await keep(api, "a%2Fb%20c", age_s=None)
        await keep(api, "Other")
        _, listed = await api.call("GET", "/api/v1/retention")
        assert [(one["name"], one["age_s"], one["is_set"], one["runs"]) for one in listed["items"]] == [
            ("*", 90 * 86_400, False, 2),
            ("Other", 90 * 86_400, True, 1),
            ("a/b c", None, True, 0),
        ]
        status, refused = await api.call("DELETE", "/api/v1/retention/nothing")
        assert status == 404 and "pistage retention ls" in refused["hint"]
        for body in ({"age_s": 0}, {"age_s": "1d"}, {"bytes_max": 0}, {"runs_max": 0}, {"runs_max": 1.5}, {"age": 1}):
            status, refused = await api.call("PUT", "/api/v1/retention/Hello", data=json.dumps(body))
            assert status == 422 and '"runs_max": number of runs or null' in refused["hint"], body
        assert (await api.call("PUT", f"/api/v1/retention/{'x' * 201}", json={}))[0] == 422
        assert (await api.call("GET", "/api/v1/retention?project=nobody"))[0] == 404
        assert (await api.call("POST", "/api/v1/runs/Hello%237/pin"))[0] == 404


async def test_each_project_has_its_own_retention(tmp_path: Path) -> None:
    async with a_master(tmp_path, projects=("default", "lab")) as api, an_agent(api) as (agent, _):
        here = await a_run(api, agent)
        there = await api.submit(params={"project": "lab"})
        await work(agent, b"x")
        await api.call("PUT", "/api/v1/retention/*?project=lab", json={"age_s": 0.001})
        await until(lambda: not has_output(tmp_path, there))
        assert has_output(tmp_path, here)


async def test_the_queries_of_retention_use_an_index() -> None:
    explained = Explained()
    last = EndedRun(run_id="x", finished_at=1, output_bytes=0)
    await retention_queries.oldest(explained, ("p", "n"), last, 9, is_untrusted=True)
    assert "run_to_drop (project=? AND name=? AND <expr>=? AND " in explained.steps[0], explained.steps
    assert any("kept_task_by_origin (kept_from=?" in step for step in explained.steps), explained.steps
    await log_queries.output_dropped(explained, ["x"])
    assert "run (id=?)" in explained.steps[-1] or "(id=?)" in explained.steps[-1], explained.steps
    assert not any(step.startswith(("SCAN run", "SCAN task", "USE TEMP")) for step in explained.steps), explained.steps


async def test_dropped_logs_are_not_restored_from_another_master(tmp_path: Path) -> None:
    missing, dropped = wire.new_id(), wire.new_id()  # a sweep reaches the newer run first
    async with a_group(tmp_path, ("m1", "m2"), timing=replace(SHORT_WAITS, sweep_interval_s=0.1)) as group:
        leader = await group.elect("m1")
        for run_id in (missing, dropped):
            await put(leader, b"hello", run_id=run_id)
            await group.until_alike(run_id)
        group.dropped = {dropped}
        for run_id in (missing, dropped):
            await leader.store.remove(run_id)
        leader.replication.drop([missing, dropped])
        await group.elect("m1")  # the new leader requests the other master's inventory
        await until((tmp_path / "m1" / missing / "index").exists)
        await group.until_alike(missing)
        assert (tmp_path / "m2" / dropped).exists() and not (tmp_path / "m1" / dropped).exists()


async def test_dropping_a_run_stops_its_replication(tmp_path: Path) -> None:
    async with a_group(tmp_path, ("m1", "m2"), replicas=1) as group:
        leader = await group.elect("m1")
        group.lost = (Copy,)
        run_id, after = wire.new_id(), wire.new_id()
        await put(leader, b"hello", run_id=run_id)
        await leader.store.remove(run_id)  # before the feed knows that it is dropped
        await put(leader, b"hello", run_id=after)
        group.lost = ()
        await group.until_alike(after)
        asked = len(group.asked)
        feed = leader.replication._leader._feed_policy.feeds["m2"]  # type: ignore[union-attr]
        await until(lambda: not feed.due)
        assert len(group.asked) - asked < 20


async def test_returning_master_removes_logs_dropped_in_its_absence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    often = ReplicationTiming(sweep_interval_s=0.1, sweep_check_s=0.05)
    monkeypatch.setattr("pistage.master.logs.replication.ReplicationTiming", lambda: often)
    async with three_masters(tmp_path) as masters:
        leader = await masters.leader()
        async with an_agent(leader) as (agent, _):
            old, new = await a_run(leader, agent), await a_run(leader, agent)
        places = {url: master._settings.data_dir for url, master in masters.up.items()}
        await until(lambda: all(has_output(place, run) for place in places.values() for run in (old, new)))
        away = next(url for url in masters.urls if url != leader.url)
        settings = masters.up[away]._settings
        await masters.stop(away)
        leader = await masters.leader()
        await keep(leader, runs_max=1)
        there = [place for url, place in places.items() if url != away]
        await until(lambda: not any(has_output(place, old) for place in there))
        assert has_output(places[away], old)
        async with Master(settings, token=TOKEN):
            await until(lambda: not has_output(places[away], old))
            await keep(leader, runs_max=5)  # a later change that reaches all three masters
            assert [has_output(place, old) for place in places.values()] == [False] * 3
            assert [has_output(place, new) for place in places.values()] == [True] * 3

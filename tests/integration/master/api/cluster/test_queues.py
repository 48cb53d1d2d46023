"""Tests of the queues API of a real master: settings, counts of running and waiting runs, and validation.

A queue is a named group of runs that share a priority and a concurrency limit.
"""

import json
from pathlib import Path

from pistage.core.definition.readers import storage
from pistage.master.api.cluster import queues
from tests.support.cases import each
from tests.support.master.fakes import Api, a_master, an_agent

NIGHTLY = "name: Night\nimage: busybox\nrun: echo\nqueue: nightly\npriority: 7\n"


async def test_queues_with_settings_or_runs_are_listed(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        assert (await api.call("GET", "/api/v1/queues"))[1]["items"] == []
        await api.submit(NIGHTLY)
        await api.submit()
        _, listed = await api.call("GET", "/api/v1/queues")
        assert [(one["name"], one["is_set"], one["running"], one["waiting"]) for one in listed["items"]] == [
            ("default", False, 0, 1),
            ("nightly", False, 0, 1),
        ]
        body = {"priority": 5, "limit": 1, "placing": "pack", "allows_untrusted": True}
        status, shown = await api.call("PUT", "/api/v1/queues/nightly", json=body)
        assert status == 200
        assert shown == {"name": "nightly", "is_set": True, "running": 0, "waiting": 1} | body
        _, runs = await api.call("GET", "/api/v1/runs?queue=nightly")
        assert [(run["name"], run["queue"], run["priority"]) for run in runs["items"]] == [("Night", "nightly", 7)]


async def test_run_blocked_by_a_queue_limit_lists_the_running_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/queues/nightly", json={"limit": 1})
        first, second = await api.submit(NIGHTLY), await api.submit(NIGHTLY)
        async with an_agent(api):
            async with api.session.get(
                f"{api.url}/api/v1/runs/{first['id']}/events", headers={"Accept": "text/event-stream"}
            ) as events:
                async for line in events.content:
                    if b"run_started" in line:
                        break
            _, listed = await api.call("GET", "/api/v1/queues")
            assert [(one["running"], one["waiting"]) for one in listed["items"]] == [(1, 1)]
            waiting = (await api.run(second["id"]))["tasks"][0]["waiting"]
            assert waiting == "queue nightly: 1 of 1 runs running (Night#1)"


async def test_deleting_a_queue_resets_it_to_its_defaults(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/queues/q", json={"limit": 3})
        status, shown = await api.call("PUT", "/api/v1/queues/q")  # an empty body changes nothing
        assert (status, shown["limit"], shown["placing"]) == (200, 3, "spread")
        assert (await api.call("DELETE", "/api/v1/queues/q"))[0] == 204
        status, refused = await api.call("DELETE", "/api/v1/queues/q")
        assert status == 404 and "pistage queue ls" in refused["hint"]


@each(
    "body", [{"limit": 0}, {"limit": 10_001}, {"priority": 1001}, {"priority": -1}, {"placing": "best"}, {"limits": 1}]
)
async def test_invalid_queue_settings_are_rejected_with_a_hint(api: Api, body: object) -> None:
    status, refused = await api.call("PUT", "/api/v1/queues/q", data=json.dumps(body))
    assert status == 422 and '"spread" or "pack"' in refused["hint"]
    status, refused = await api.call("PUT", "/api/v1/queues/-q", json={})
    assert status == 422 and "letters, digits" in refused["hint"]


def test_queue_name_rules_match_those_of_pipeline_files() -> None:
    assert queues.NAME.pattern == storage._NAME.pattern


async def test_queue_update_keeps_the_setting_for_untrusted_runs_if_omitted(tmp_path: Path) -> None:
    bodies = [{}, {"allows_untrusted": True}, {"limit": 2}, {"allows_untrusted": False}, {"limit": 3}]
    async with a_master(tmp_path) as api:
        shown = [(await api.call("PUT", "/api/v1/queues/nightly", json=body))[1] for body in bodies]
    assert [one["allows_untrusted"] for one in shown] == [False, True, True, False, False]

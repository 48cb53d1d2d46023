"""Tests of the live event feed (`/api/v1/events`), with which a real master notifies clients of changes.

Each change is delivered after it is applied, in its latest state, and a client (listener) can resume without losing
events. If it cannot resume, it receives a reset event and must reload its data.
"""

import asyncio
import gc
import socket
import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from pistage import wire
from pistage.background import running
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.api.feed import recent_changes
from pistage.master.api.feed.cluster_feed import ClusterFeed
from pistage.master.consensus.replica import Replica
from tests.support.e2e.processes import until
from tests.support.master.api.feed.listener import Heard, Listener, listening
from tests.support.master.fakes import HELLO_YAML, TOKEN, a_log, a_master, an_agent


def is_run(heard: Heard) -> bool:
    return heard.kind == "run"


def is_over(heard: Heard) -> bool:
    return heard.kind == "run" and heard.data["finished_at"] is not None


async def test_run_event_matches_the_run_list_item(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener:
        status = await listener.next()
        assert (status.kind, status.data["is_stale"]) == ("status", False)
        run = await api.submit()
        heard = await listener.until(is_run)
        _, page = await api.call("GET", "/api/v1/runs")
        assert heard.data == page["items"][0] and heard.data["id"] == run["id"]
        assert heard.data["task_counts"] == {"queued": 1}
        assert status.index < heard.index <= page["applied_index"]


async def test_listener_receives_the_final_state_of_a_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.finish(assign)
        heard = await listener.until(is_over)
        assert (heard.data["id"], heard.data["state"]) == (run["id"], "succeeded")
        assert heard.data["task_counts"] == {"succeeded": 1}


async def test_reconnecting_listener_receives_missed_events(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with listening(api) as listener:
            last = await listener.next()
        missed = [(await api.submit())["id"] for _ in range(3)]
        async with listening(api, after=last.index) as listener:
            heard = [await listener.until(is_run) for _ in missed]
            assert [one.data["id"] for one in heard] == missed
        async with listening(api, after=heard[0].index) as listener:  # it has already received the first run
            assert (await listener.next()).index == heard[0].index
            assert [(await listener.until(is_run)).data["id"] for _ in missed[1:]] == missed[1:]


async def test_listener_ahead_of_the_master_receives_no_older_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def without_leader(_: Replica) -> None:
        raise PistageError(Code.UNAVAILABLE, "no leader")

    async with a_master(tmp_path) as api:
        monkeypatch.setattr(Replica, "read_barrier", without_leader)
        async with listening(api) as listener:
            ahead = (await listener.next()).index + 20
        async with listening(api, after=ahead) as listener:
            for _ in range(40):
                await api.submit()
            assert (await listener.until(is_run)).index > ahead
            assert {heard.index > ahead for heard in listener.heard[1:]} == {True}


async def test_listener_from_another_cluster_receives_a_reset(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api, after=1_000_000) as listener:
        assert [(await listener.next()).kind for _ in range(2)] == ["status", "reset"]
        run = await api.submit()
        assert (await listener.until(is_run)).data["id"] == run["id"]


async def test_idle_listener_leaks_no_futures(monkeypatch: pytest.MonkeyPatch) -> None:
    def futures() -> int:
        gc.collect()
        return sum(isinstance(one, asyncio.Future) for one in gc.get_objects())

    monkeypatch.setattr(limits, "SSE_HEARTBEAT_S", 0.0)
    feed = ClusterFeed(MagicMock(applied_index=1, leader="m1", node_id="m1"))
    before = futures()
    for _ in range(100):
        assert not await feed.wait(feed.newest, feed.status), "a sign of life is due"
    assert futures() < before + 10


async def test_partly_received_batch_is_resent_in_full(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener:
        status, made = await api.call("POST", "/api/v1/runs/batch", json={"definition": HELLO_YAML, "runs": [{}] * 5})
        assert status == 201, made
        heard = [await listener.until(is_run) for _ in range(5)]
        assert {one.data["id"] for one in heard} == {item["id"] for item in made["items"]}
        async with listening(api, after=heard[2].index) as again:
            found = [await again.until(is_run) for _ in range(5)]
            assert {one.data["id"] for one in found} == {item["id"] for item in made["items"]}


async def test_listener_that_missed_too_much_receives_a_reset(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.submit()
    # A master remembers no changes from before its start.
    async with a_master(tmp_path) as api, listening(api, after=1) as listener:
        assert [(await listener.next()).kind for _ in range(2)] == ["status", "reset"]
        run = await api.submit()
        assert (await listener.until(is_run)).data["id"] == run["id"]


async def test_listener_receives_only_events_of_its_project(tmp_path: Path) -> None:
    async with a_master(tmp_path, projects=("default", "other")) as api:
        async with listening(api, project="other") as other, listening(api) as listener:
            await api.submit()
            run = await (await api.session.post(f"{api.url}/api/v1/runs?project=other", data=HELLO_YAML)).json()
            last = await api.submit()
            assert (await other.until(is_run)).data["id"] == run["id"]
            heard = await listener.until(lambda heard: heard.data.get("id") == last["id"])
            assert {one.data["project"] for one in listener.heard if one.kind == "run"} == {"default"}
            assert heard.kind == "run"
        assert (await api.call("GET", "/api/v1/events?project=none"))[0] == 404


async def test_changes_to_other_resources_are_reported_by_name(tmp_path: Path) -> None:
    async with a_master(tmp_path, notice_allow=("127.0.0.0/8",)) as api, listening(api) as listener:

        async def tells(kind: str, method: str, path: str, said: dict[str, str], **given: object) -> None:
            status, answer = await api.call(method, path, **given)
            assert status < 400, answer
            assert (await listener.until(lambda heard: heard.data == said)).kind == kind

        schedule = {"action": "Hello", "schedule": {"cron": "0 2 * * *"}}
        notice = {"url": "http://127.0.0.1:9/a", "on": ["always"]}
        for kind, path, body in (
            ("action", "actions/Hello", {"data": HELLO_YAML}),
            ("queue", "queues/fast", {"json": {"priority": 5}}),
            ("schedule", "schedules/night", {"json": schedule}),
            ("webhook", "webhooks/push", {"json": {"action": "Hello"}}),
            ("notice", "notices/ops", {"json": notice}),
            ("retention", "retention/Hello", {"json": {"runs_max": 10}}),
        ):
            name = path.partition("/")[2]
            await tells("changed", "PUT", f"/api/v1/{path}", {"kind": kind, "name": name}, **body)
        await tells("changed", "POST", "/api/v1/schedules/night/pause", {"kind": "schedule", "name": "night"})
        for kind, path in (("schedule", "schedules/night"), ("webhook", "webhooks/push"), ("queue", "queues/fast")):
            name = path.partition("/")[2]
            await tells("removed", "DELETE", f"/api/v1/{path}", {"kind": kind, "id": name})


async def test_agent_connect_drain_and_removal_are_reported(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener:
        said = {"kind": "agent", "name": "fake"}
        async with an_agent(api) as (agent, _):
            assert (await listener.until(lambda heard: heard.data == said)).kind == "changed"
            await api.call("POST", f"/api/v1/agents/{agent.id}/drain")
            assert (await listener.until(lambda heard: heard.data == said)).kind == "changed"
        await api.call("DELETE", f"/api/v1/agents/{agent.id}?force=1")
        gone = await listener.until(lambda heard: heard.kind == "removed")
        assert gone.data == {"kind": "agent", "id": agent.id}


async def test_run_removal_is_reported_to_its_project(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener:
        run = await api.submit()
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        await api.ended(run["id"])
        assert (await api.call("DELETE", f"/api/v1/runs/{run['id']}"))[0] == 204
        gone = await listener.until(lambda heard: heard.kind == "removed")
        assert gone.data == {"kind": "run", "id": run["id"]}


async def test_rapid_changes_to_a_run_are_coalesced(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, listening(api) as listener:
        run = await api.submit()
        begun = time.monotonic()
        for priority in range(1, 101):
            await api.call("POST", f"/api/v1/runs/{run['id']}/priority", json={"priority": priority})
        await listener.until(lambda heard: heard.data.get("priority") == 100)
        took_s = time.monotonic() - begun
        assert sum(map(is_run, listener.heard)) <= 2 + 4 * took_s


async def test_slow_listener_receives_a_reset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_changes, "_CHANGES_MAX", 300)
    batch = {"definition": HELLO_YAML, "runs": [{}] * 1000}
    async with a_master(tmp_path) as api:
        host, port = api.url.removeprefix("http://").split(":")
        with socket.socket() as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.connect((host, int(port)))
            reader, writer = await asyncio.open_connection(sock=connection, limit=4096)
            writer.write(f"GET /api/v1/events HTTP/1.1\r\nHost: m\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode())
            assert b"200" in await reader.readline()
            for _ in range(2):
                assert (await api.call("POST", "/api/v1/runs/batch", json=batch))[0] == 201
            data = b""
            async with asyncio.timeout(60):
                while b"event: reset" not in data:
                    data = data[-20:] + await reader.read(4096)
                while b"event: reset" in data:  # the second batch may cause another reset, which skips the last run
                    last, data = await api.submit(), b""
                    while last["id"].encode() not in data and b"event: reset" not in data:
                        data = data[-40:] + await reader.read(4096)
            writer.close()


async def test_stopping_master_closes_its_streams_immediately(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, api.session.get(f"{api.url}/api/v1/events") as response:
        listener = Listener(response.content)
        await listener.next()
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(response.read())
            await api.master.__aexit__(None, None, None)  # type: ignore[attr-defined]
        assert reading.done()


async def test_feed_notices_an_election_that_happened_before_it_started(tmp_path: Path) -> None:
    async with Replica(a_log(tmp_path), tmp_path, entries_kept=100).running() as replica:
        feed = ClusterFeed(replica)
        assert feed.status.is_stale
        await replica.until_leading()
        async with running(feed.serve()):
            await until(lambda: not feed.status.is_stale)

"""Tests of the notifications that real masters send about runs, to a local HTTP server.

They cover delivery, signatures, retries and SSRF protection. A channel is a named destination for notifications. A
notification is also sent when a schedule misses a run.
"""

import asyncio
import json
import logging
import re
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from pistage import wire
from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir
from pistage.core import limits
from pistage.core.commands import NewSchedule, PutSchedules
from pistage.core.cron import Schedule
from pistage.core.definition.templates.notice_messages import sample_notice
from tests.support.master.fake_receiver import FakeReceiver, a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, FakeAgent, a_master, an_agent
from tests.support.master.holds import mark_debugged
from tests.support.master.three_masters import three_masters

LOOPBACK = {"notice_allow": ("127.0.0.0/8",)}
SECRET = "a secret of tests"


async def a_run(api: Api, agent: FakeAgent, text: str = HELLO_YAML, *, exit_code: int = 0) -> dict[str, Any]:
    """Run a pipeline with one task that ends with `exit_code`, and return the finished run."""
    run = await api.submit(text)
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.finish(assign, exit_code=exit_code)
    return await api.ended(run["id"])


async def put(api: Api, receiver: FakeReceiver, name: str = "ops", **given: Any) -> dict[str, Any]:
    body = {"url": receiver.url + "/hooks/token-of-the-url"} | given
    status, said = await api.call("PUT", f"/api/v1/notices/{name}", json=body)
    assert status == 200, said
    return dict(said)


async def notices(api: Api, run: dict[str, Any]) -> list[dict[str, Any]]:
    status, listed = await api.call("GET", f"/api/v1/runs/{run['id']}/notices")
    assert status == 200
    return list(listed["items"])


async def settled(api: Api, run: dict[str, Any], *, tries: int | None = None) -> list[dict[str, Any]]:
    """Return the notifications of a run once none is waiting, or once the first has been tried `tries` times.

    This polls, because no event signals these changes.
    """
    async with asyncio.timeout(60):
        while True:
            found = await notices(api, run)
            if all(one["state"] != "waiting" for one in found) or (tries and found[0]["tries"] >= tries):
                return found
            await asyncio.sleep(0.01)


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the delay between delivery attempts."""
    monkeypatch.setattr("pistage.master.triggers.notifier.retry_delay_ms", lambda tries, share, asked_ms: 1)


async def test_notification_reports_a_debug_shell_in_its_run(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
        await put(api, receiver, on=["succeeded"])
        await api.submit(HELLO_YAML)
        await agent.accept(assign := await agent.receive(wire.Assign))
        await mark_debugged(api, agent, assign)
        await agent.finish(assign)
        await settled(api, run := await api.ended(assign.run_id))
    told = json.loads(receiver.got[0].body)["run"]
    assert (told["reason"], told["debugged"]) == ("ada opened a debug shell in Hello#1", run["debugged"])


async def test_finished_run_sends_one_signed_notification(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
        await put(api, receiver, secret=SECRET, headers={"Authorization": "Bearer of-tests"}, on=["failed"])
        await a_run(api, agent)  # the channel is not subscribed to successes
        run = await a_run(api, agent, exit_code=3)
        (told,) = await settled(api, run)
        assert (told["receiver"], told["state"], told["tries"], told["status"]) == ("ops", "delivered", 1, 204)
        (got,) = receiver.got
        assert got.is_signed_with(SECRET) and not got.is_signed_with(SECRET + "!")
        assert got.headers["X-Pistage-Delivery"] == told["delivery"] == f"{run['id']}-1"
        assert got.headers["X-Pistage-Event"] == "run.ended"
        assert got.headers["Authorization"] == "Bearer of-tests"
        assert got.headers["Content-Type"] == "application/json"
        body = json.loads(got.body)
        keys = ("id", "name", "number", "state", "reason", "created_at", "started_at", "finished_at")
        assert {key: body["run"][key] for key in keys} == {key: run[key] for key in keys}
        assert [(task["name"], task["state"]) for task in body["tasks"]] == [("main", "failed")]
        assert (await api.run(run["id"]))["notices"] == [told]


async def test_pipeline_can_notify_a_channel_or_url_with_a_custom_body(tmp_path: Path) -> None:
    text = f"""{HELLO_YAML}
notify:
  - to: ops
    on: succeeded
    body: '{{"text": {{{{ (run.name ~ " " ~ run.state) | tojson }}}}}}'
  - url: URL/inline
    on: always
    body: "{{% if run.state == 'failed' %}}bad{{% else %}}good{{% endif %}}: {{{{ tasks[0].name }}}}"
  - nobody
"""
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
        await put(api, receiver, pipelines=[])
        await a_run(api, agent)
        good = await a_run(api, agent, text.replace("URL", receiver.url))
        assert [(one["receiver"], one["state"]) for one in await settled(api, good)] == [
            ("ops", "delivered"),
            (None, "delivered"),
        ]
        assert {got.body for got in receiver.got} == {b'{"text": "Hello succeeded"}', b"good: main"}
        receiver.got.clear()
        bad = await a_run(api, agent, text.replace("URL", receiver.url), exit_code=1)
        inline, nobody = await settled(api, bad)
        assert (inline["url"], [got.body for got in receiver.got]) == (f"{receiver.url}/…", [b"bad: main"])
        assert receiver.got[0].headers["Content-Type"] == "text/plain; charset=utf-8"
        assert "X-Pistage-Signature-256" not in receiver.got[0].headers
        assert (nobody["state"], nobody["reason"]) == ("given_up", "there is no notification channel 'nobody'")
        status, plan = await api.call("GET", f"/api/v1/runs/{bad['id']}/plan")
        submitted = await api.submit(text.replace("URL", receiver.url))
        (warning,) = submitted["warnings"]
        assert (warning["code"], warning["message"]) == (
            "no-receiver",
            "there is no notification channel 'nobody'",
        )
        unattended = f"{HELLO_YAML}\nnotify: nobody\n"
        for method, path, body in (
            ("PUT", "schedules/s", {"definition": unattended, "schedule": {"cron": "@yearly"}}),
            ("PUT", "webhooks/w", {"definition": unattended}),
            ("POST", "runs", {"definition": f"{unattended.replace('name: Hello', 'name: Next')}after: Hello\n"}),
        ):
            assert (await api.call(method, f"/api/v1/{path}", json=body))[1]["warnings"] == [warning]
        assert status == 200 and "/inline" not in repr(plan) and f"{receiver.url}/…" in repr(plan)


@pytest.mark.usefixtures("at_once")
async def test_failed_notification_is_retried_with_the_same_delivery_id(tmp_path: Path) -> None:
    statuses = [500, 503, 429, 408]
    async with (
        a_receiver(statuses=statuses) as receiver,
        a_master(tmp_path, **LOOPBACK) as api,
        an_agent(api) as agents,
    ):
        await put(api, receiver, secret=SECRET)
        run = await a_run(api, agents[0], exit_code=1)
        (told,) = await settled(api, run)
        assert (told["state"], told["tries"], told["status"], told["reason"]) == ("delivered", 5, 204, "")
        assert len({got.headers["X-Pistage-Delivery"] for got in receiver.got}) == 1
        assert len({got.body for got in receiver.got}) == 1
        assert all(got.is_signed_with(SECRET) for got in receiver.got)


@pytest.mark.parametrize("status", [302, 400, 404, 410])
@pytest.mark.usefixtures("at_once")
async def test_permanent_http_error_is_not_retried(tmp_path: Path, status: int) -> None:
    # If the redirect were followed, the request would hang for a long time.
    headers = {"Location": "http://127.0.0.1:9/elsewhere"}
    async with (
        a_receiver(statuses=[status], headers=headers) as receiver,
        a_master(tmp_path, **LOOPBACK) as api,
        an_agent(api) as (agent, _),
    ):
        await put(api, receiver)
        (told,) = await settled(api, await a_run(api, agent, exit_code=1))
        assert (told["state"], told["tries"], told["status"]) == ("given_up", 1, status)
        assert told["reason"].startswith(f"it answered {status}") and "elsewhere" not in told["reason"]
        assert len(receiver.got) == 1


@pytest.mark.usefixtures("at_once")
async def test_notification_is_given_up_after_ten_tries(tmp_path: Path) -> None:
    async with (
        a_receiver(statuses=[500] * 50) as receiver,
        a_master(tmp_path, **LOOPBACK) as api,
        an_agent(api) as (agent, _),
    ):
        await put(api, receiver)
        (told,) = await settled(api, await a_run(api, agent, exit_code=1))
        assert (told["state"], told["tries"]) == ("given_up", limits.NOTICE_TRIES_MAX)
        assert told["reason"] == f"it answered 500; it was tried {limits.NOTICE_TRIES_MAX} times"
        assert len(receiver.got) == limits.NOTICE_TRIES_MAX


async def test_hanging_channel_times_out_without_delaying_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "NOTICE_TOTAL_S", 0.2)
    never = asyncio.Event()

    async def hang(request: web.Request) -> web.StreamResponse:
        await never.wait()
        return web.Response()

    async with (
        a_receiver(answer=hang) as hanging,
        a_receiver() as receiver,
        a_master(tmp_path, **LOOPBACK) as api,
        an_agent(api) as (agent, _),
    ):
        await put(api, hanging, "a hanging one")
        await put(api, receiver)
        run = await a_run(api, agent, exit_code=1)
        await receiver.until(lambda got: got)
        held = (await settled(api, run, tries=1))[0]
        assert (held["receiver"], held["state"]) == ("a hanging one", "waiting")
        assert held["reason"].startswith("no answer within") and held["due_at"] > held["created_at"]


async def test_huge_response_is_read_only_up_to_the_limit(tmp_path: Path) -> None:
    written = 0

    async def flood(request: web.Request) -> web.StreamResponse:
        nonlocal written
        response = web.StreamResponse()
        await response.prepare(request)
        for _ in range(1000):
            await response.write(bytes(1 << 20))
            written += 1 << 20
        return response

    async with a_receiver(answer=flood) as receiver, a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
        await put(api, receiver)
        (told,) = await settled(api, await a_run(api, agent, exit_code=1))
        assert (told["state"], told["status"]) == ("delivered", 200)
        assert written < 64 << 20  # allows for the kernel's socket buffers


async def test_notifications_to_local_addresses_require_notice_allow(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path) as api, an_agent(api) as (agent, _):
        for url in (receiver.url, "http://169.254.169.254/", "http://[::1]/", "http://10.0.0.1/", "http://0.0.0.0/"):
            status, refused = await api.call("PUT", "/api/v1/notices/ops", json={"url": url})
            assert status == 422 and "notice_allow" in refused["detail"], url
            assert refused["detail"].startswith("url: its host is "), url
        port = receiver.url.rpartition(":")[2]
        text = f"{HELLO_YAML}\nnotify: ['{receiver.url}', 'http://localhost:{port}/', 'http://[::ffff:127.0.0.1]:{port}/']\n"
        told = await settled(api, await a_run(api, agent, text, exit_code=1))
        assert [(one["state"], one["tries"]) for one in told] == [("given_up", 1)] * 3
        assert all("a loopback address, which is refused" in one["reason"] for one in told)
        assert receiver.got == []


async def test_channel_secrets_are_neither_shown_nor_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with (
        a_receiver(statuses=[404]) as receiver,
        a_master(tmp_path, **LOOPBACK) as api,
        an_agent(api) as (agent, _),
    ):
        said = await put(api, receiver, secret=SECRET, headers={"X-Key": "key-of-tests"})
        assert (said["url"], said["headers"], said["has_secret"]) == (f"{receiver.url}/…", ["X-Key"], True)
        run = await a_run(api, agent, exit_code=1)
        await settled(api, run)
        shown = [await api.call("GET", path) for path in ("/api/v1/notices", f"/api/v1/runs/{run['id']}")]
        shown += [await api.call("GET", f"/api/v1/runs/{run['id']}/{what}") for what in ("notices", "plan", "events")]
        for hidden in (SECRET, "key-of-tests", "token-of-the-url"):
            assert hidden not in repr(shown)
            assert hidden not in caplog.text


async def test_channel_can_be_tested_replaced_and_removed(tmp_path: Path) -> None:
    async with a_receiver(statuses=[204, 500]) as receiver, a_master(tmp_path, **LOOPBACK) as api:
        await put(api, receiver, secret=SECRET, body="{{ event }} of {{ run.name }}")
        said = [(await api.call("POST", "/api/v1/notices/ops/test"))[1] for _ in range(2)]
        assert said == [
            {"is_delivered": True, "status": 204, "reason": ""},
            {"is_delivered": False, "status": 500, "reason": "it answered 500"},
        ]
        assert [got.body for got in receiver.got] == [b"test of test of ops"] * 2
        assert receiver.got[0].is_signed_with(SECRET)
        assert (await put(api, receiver, secret=""))["has_secret"] is False
        assert (await api.call("DELETE", "/api/v1/notices/ops"))[0] == 204
        assert (await api.call("POST", "/api/v1/notices/ops/test"))[0] == 404
        assert (await api.call("DELETE", "/api/v1/notices/ops"))[0] == 404


async def test_all_errors_in_a_channel_are_reported_together(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        asked = {
            "url": "http://u:p@example.org/",
            "body": "{{ nope }}",
            "headers": {"Host": "a"},
            "secret": "short",
            "pipelines": [" x"],
        }
        status, refused = await api.call("PUT", "/api/v1/notices/ops", json=asked)
        assert status == 422
        for word in ("url:", "body:", "headers:", "secret:", "pipelines:"):
            assert word in refused["detail"]
        for wrong in ({}, {"url": "https://example.org", "on": []}, {"url": "https://example.org", "on": ["never"]}):
            assert (await api.call("PUT", "/api/v1/notices/ops", json=wrong))[0] == 422
        assert (await api.call("PUT", "/api/v1/notices/a%3A%2F%2Fb", json={"url": "https://example.org"}))[0] == 422


@pytest.mark.usefixtures("at_once")
async def test_removing_a_channel_gives_up_its_waiting_notifications(tmp_path: Path) -> None:
    begun, go_on = asyncio.Event(), asyncio.Event()

    async def slow(request: web.Request) -> web.StreamResponse:
        begun.set()
        await go_on.wait()
        return web.Response(status=500)

    async with a_receiver(answer=slow) as receiver, a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
        await put(api, receiver)
        run = await a_run(api, agent, exit_code=1)
        await begun.wait()
        assert (await api.call("DELETE", "/api/v1/notices/ops"))[0] == 204
        go_on.set()
        (told,) = await settled(api, run)
        assert (told["state"], told["reason"]) == ("given_up", "its notification channel was removed")
        await put(api, receiver)  # a new channel with the same name is a different channel
        other = await a_run(api, agent, exit_code=1)
        await settled(api, other, tries=1)
        deliveries = [got.headers["X-Pistage-Delivery"] for got in receiver.got]
        assert deliveries[0] == f"{run['id']}-1" and set(deliveries[1:]) == {f"{other['id']}-1"}


async def test_next_leader_resends_an_unconfirmed_notification(tmp_path: Path) -> None:
    go_on = asyncio.Event()

    async def slow(request: web.Request) -> web.StreamResponse:
        await go_on.wait()
        return web.Response(status=204)

    async with a_receiver(answer=slow) as receiver, three_masters(tmp_path, **LOOPBACK) as masters:
        first = await masters.leader()
        await put(first, receiver, secret=SECRET)
        async with an_agent(first) as (agent, _):
            run = await a_run(first, agent, exit_code=1)
        await receiver.until(lambda got: got)  # the request is in flight, and nothing has been recorded
        await masters.stop(first.url)
        second = await masters.leader(other_than=first.url)
        go_on.set()
        (told,) = await settled(second, run)
        assert (told["state"], told["tries"]) == ("delivered", 1)
        assert [got.headers["X-Pistage-Delivery"] for got in receiver.got] == [told["delivery"]] * 2
        bodies = {
            re.sub(rb'"url":"http://127.0.0.1:\d+', b"", got.body) for got in receiver.got
        }  # each links to its sender
        assert len(bodies) == 1 and all(got.is_signed_with(SECRET) for got in receiver.got)


async def test_restarted_master_resumes_a_notification_with_its_stored_try_count(tmp_path: Path, at_once: None) -> None:
    go_on = asyncio.Event()

    async def third(request: web.Request) -> web.StreamResponse:
        if len(receiver.got) == 3:
            go_on.set()
            await asyncio.Event().wait()
        return web.Response(status=500 if len(receiver.got) < 3 else 204)

    async with a_receiver(answer=third) as receiver:
        async with a_master(tmp_path, **LOOPBACK) as api, an_agent(api) as (agent, _):
            await put(api, receiver)
            run = await a_run(api, agent, exit_code=1)
            await go_on.wait()
        async with a_master(tmp_path, **LOOPBACK) as api:
            (told,) = await settled(api, run)
            assert (told["state"], told["tries"], len(receiver.got)) == ("delivered", 3, 4)
            assert {got.headers["X-Pistage-Delivery"] for got in receiver.got} == {told["delivery"]}


async def test_channel_test_has_a_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.triggers.notifier._TEST_S", 0.2)

    async def hang(request: web.Request) -> web.StreamResponse:
        await asyncio.Event().wait()
        return web.Response()

    async with a_receiver(answer=hang) as receiver, a_master(tmp_path, **LOOPBACK) as api:
        await put(api, receiver)
        status, said = await api.call("POST", "/api/v1/notices/ops/test")
        assert (status, said["reason"]) == (200, "no answer within 0.2 s")


async def test_concurrent_channel_tests_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.triggers.notifier._TEST_S", 60.0)
    is_released = asyncio.Event()

    async def wait(request: web.Request) -> web.StreamResponse:
        await is_released.wait()
        return web.Response()

    count = limits.NOTICES_TO_ONE_AT_ONCE
    async with a_receiver(answer=wait) as receiver, a_master(tmp_path, **LOOPBACK) as api:
        await put(api, receiver)
        async with asyncio.TaskGroup() as group:
            allowed = [group.create_task(api.call("POST", "/api/v1/notices/ops/test")) for _ in range(count)]
            await receiver.until(lambda got: len(got) == count)
            assert (await api.call("POST", "/api/v1/notices/ops/test"))[0] == 503
            is_released.set()
        assert [task.result()[0] for task in allowed] == [200] * count


async def test_embedded_cluster_sends_its_notifications_before_it_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PISTAGE_NOTICE_ALLOW", "127.0.0.0/8")
    home = LocalDataDir(tmp_path)
    async with a_receiver(statuses=[204, 500]) as receiver:
        for number in (1, 2):  # the second delivery fails, and the cluster does not wait for its retry
            async with (
                embedded.cluster(home, choice=None) as cluster,
                aiohttp.ClientSession(headers={"Authorization": f"Bearer {cluster.token}"}) as session,
            ):
                api = Api(session, cluster.url)
                run = await api.submit(f"{HELLO_YAML}\nnotify: {{url: '{receiver.url}', on: cancelled}}\n")
                await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
            assert len(receiver.got) == number
        deliveries = [got.headers["X-Pistage-Delivery"] for got in receiver.got]
        async with embedded.cluster(home, choice=None):
            await receiver.until(lambda got: len(got) == 3)
        assert receiver.got[2].headers["X-Pistage-Delivery"] == deliveries[1] != deliveries[0]


async def until_got(receiver: FakeReceiver, count: int) -> list[Any]:
    async with asyncio.timeout(60):
        while len(receiver.got) < count:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.01)
    return [json.loads(got.body) for got in receiver.got]


@pytest.mark.parametrize("public_url", ["", "https://ci.example.org"])
async def test_notification_that_a_pipeline_passes_again_links_to_the_run(tmp_path: Path, public_url: str) -> None:
    async with (
        a_receiver() as receiver,
        a_master(tmp_path, public_url=public_url, **LOOPBACK) as api,
        an_agent(api) as (agent, _),
    ):
        await put(api, receiver, on=["fixed"])
        await put(api, receiver, "chat", on=["fixed"], format="mattermost")
        await a_run(api, agent, exit_code=1)
        run = await a_run(api, agent)
        chat, plain = sorted(await until_got(receiver, 2), key=len)
        page = f"{public_url or api.url}/runs/{run['id']}"
    assert (plain["run"]["url"], plain["run"]["is_fixed"]) == (page, True)
    assert chat["text"].startswith("**Hello\\#2 is fixed**") and chat["text"].endswith(f"({page})")
    assert plain["run"].keys() == sample_notice("", "", "").run.keys(), "templates may read only what the sample has"


async def test_notification_of_a_missed_scheduled_run_links_to_its_schedule(tmp_path: Path) -> None:
    schedule = {"cron": "* * * * * *", "timezone": "Asia/Kolkata"}
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api:
        await put(api, receiver, "chat", on=["missed"], format="slack")
        text = f"{HELLO_YAML}\nnotify: {{url: '{receiver.url}', on: missed}}"
        await api.call("PUT", "/api/v1/schedules/each%20second", json={"definition": text, "schedule": schedule})
        chat, plain = sorted(await until_got(receiver, 2), key=len)
    assert (plain["event"], plain["run"]["url"]) == ("schedule.missed", f"{api.url}/schedules/each%20second")
    assert plain["schedule"]["first"].endswith("+05:30") and plain["schedule"]["reason"].startswith("overlap")
    assert chat["text"] == "Schedule each second did not run"


async def test_scheduled_runs_missed_without_a_leader_cause_one_notification(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api:
        text = f"{HELLO_YAML}\nnotify: {{url: '{receiver.url}', on: missed}}"
        new = (NewSchedule(id="0" * 26, name="daily", schedule=Schedule(cron="0 0 1 1 *")),)
        about = {"project": "default", "owner": "local", "definition": "daily", "source": text}
        await api.master.context.replica.propose(PutSchedules(since=1_600_000_000_000, schedules=new, **about))
        (told,) = await until_got(receiver, 1)
    assert (told["run"]["name"], told["schedule"]["first"]) == ("Hello", "2021-01-01T00:00:00Z")
    assert told["run"]["reason"].startswith(f"{told['schedule']['count']} times from 2021-01-01T00:00:00Z to ")


async def test_format_is_inferred_from_the_url_unless_already_chosen(tmp_path: Path) -> None:
    async def format_after(name: str, **given: Any) -> str:
        body = {"url": "http://127.0.0.1:9/hooks/" + "a" * 26} | given
        said = (await api.call("PUT", f"/api/v1/notices/{name}", json=body))[1]
        return str(said.get("format") or said["detail"])

    async with a_master(tmp_path, **LOOPBACK) as api:
        assert [await format_after("new"), await format_after("new")] == ["mattermost"] * 2
        assert [await format_after("old", format="json"), await format_after("old")] == ["json"] * 2
        assert [await format_after("own", body="x"), await format_after("own", body="")] == ["json", "mattermost"]
        assert "cannot be combined with a body template" in await format_after("both", body="x", format="slack")
        status, said = await api.call(
            "PUT", "/api/v1/notices/typo", json={"url": "http://127.0.0.1/", "body": "{{ run.urll }}"}
        )
        assert (status, "did you mean 'url'" in said["warnings"][0]["message"]) == (200, True)

"""HTTP protocol behavior that clients, browsers and load balancers expect of a real master: HEAD, 405, server-sent
events and keep-alive.
"""

import asyncio
import gc
import re
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from pistage import wire
from pistage.core import limits
from pistage.errors import PistageError
from pistage.master.web.authentication import require_token
from pistage.master.web.csrf import Login
from pistage.master.web.http import number_in
from pistage.master.web.server import listening
from tests.support.master.fakes import TOKEN, Api, FakeAgent, a_master, an_agent

EVENTS = {"Accept": "text/event-stream"}


async def test_get_routes_support_head(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"hello")
        for path in (
            "/livez",
            "/readyz",
            "/metrics",
            "/openapi.json",
            "/api/v1/runs",
            f"/api/v1/runs/{run['id']}",
            f"/api/v1/runs/{run['id']}/logs?follow=1",
            f"/api/v1/runs/{run['id']}/events",
            "/api/v1/cluster/snapshot",
        ):
            async with api.session.head(api.url + path, headers=EVENTS) as head:
                assert (head.status, await head.read()) == (200, b""), path
        async with api.session.head(f"{api.url}/api/v1/runs/nothing") as head:
            assert head.status == 404
        assert (await api.call("GET", "/livez"))[0] == 200  # no body was left on the reused connection


async def test_unsupported_method_returns_405_with_an_allow_header(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for path, methods in (("/api/v1/runs", "GET,HEAD,POST"), ("/api/v1/runs/x/cancel", "POST")):
            async with api.session.put(api.url + path) as answer:
                assert (answer.status, answer.headers["Allow"]) == (405, methods)


async def heard(api: Api, path: str, last: str | None) -> tuple[int, str, str | None]:
    """Read an event stream like an `EventSource`. Return the status, the event types and the last known event ID."""
    headers = EVENTS | ({} if last is None else {"Last-Event-ID": last})
    async with api.session.get(api.url + path, headers=headers) as answer:
        text = await answer.text()
    ids = re.findall("^id: (.*)$", text, re.MULTILINE)
    return answer.status, " ".join(re.findall("^event: (.*)$", text, re.MULTILINE)), ids[-1] if ids else last


async def a_run(api: Api, agent: FakeAgent, printed: bytes) -> str:
    run = await api.submit()
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    if printed:
        await agent.print(assign, printed)
    await agent.finish(assign, length=len(printed))
    return str((await api.ended(run["id"]))["id"])


@pytest.mark.parametrize("printed", [b"hello", b""])
async def test_event_source_resuming_after_the_last_event_gets_204(tmp_path: Path, printed: bytes) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run_id = await a_run(api, agent, printed)
        for path in (f"/api/v1/runs/{run_id}/events", f"/api/v1/runs/{run_id}/logs"):
            status, kinds, last = await heard(api, path, None)
            assert (status, kinds.split()[-1]) == (200, "end")
            assert await heard(api, path, last) == (204, "", last)
        _, listed = await api.call("GET", f"/api/v1/runs/{run_id}/events")
        status, kinds, _ = await heard(api, f"/api/v1/runs/{run_id}/events", str(listed["items"][-2]["id"]))
        assert (status, kinds) == (200, "run_finished end")


async def test_only_proxy_connections_may_idle_between_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer keeps connections open for minutes, and may send a request just as the master would close one."""
    whole = f"GET /api/v1/runs HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode()
    body = b"POST /api/v1/lint HTTP/1.1\r\nHost: x\r\nContent-Length: 6\r\n\r\nname: "
    async with a_master(tmp_path) as api, asyncio.timeout(60):
        monkeypatch.setattr(limits, "REQUEST_HEADER_TIMEOUT_S", 0.2)
        host, port = api.url.removeprefix("http://").split(":")

        async def dial(sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(sent)
            return reader, writer

        resting = [await dial(sent.replace(b"Host: x", b"Via: 1.1 lb\r\nHost: x")) for sent in (whole, body)]
        for reader, _ in resting:
            assert await reader.readline()
        for late in (b"", whole, whole[:20], whole + whole[:20], body + whole[:20]):
            reader, writer = await dial(late)
            if late == body + whole[:20]:
                await reader.readuntil(b"\r\n\r\n")
                writer.write(b"X")
            await reader.read()  # until the master closes the connection
            writer.close()
        for reader, writer in resting:
            writer.write(whole.replace(b"Host: x", b"Connection: close\r\nHost: x"))
            assert b'"items"' in await reader.read()
            writer.close()


def test_idle_connections_outlive_the_idle_timeout_of_load_balancers() -> None:
    assert limits.REQUEST_PAUSE_S > 3_600  # Envoy's timeout; other load balancers use 60 to 600 s


async def test_port_in_use_error_suggests_the_listen_option() -> None:
    async with listening([], [], "127.0.0.1", 0) as port:
        with pytest.raises(PistageError) as caught:
            async with listening([], [], "127.0.0.1", port):
                pass
    assert str(caught.value).startswith(f"cannot listen on 127.0.0.1:{port}: Address already in use")
    assert caught.value.hint == "set --listen to a free port"


async def test_stream_that_ends_immediately_leaks_no_logout_watcher(
    recwarn: pytest.WarningsRecorder,
) -> None:
    ended = object()

    class Logins:
        cookie = "login"

        async def find(self, secret: str) -> Login:
            return Login(owner="", used_at=0, ends_at=0)

        async def until_ended(self, secret: str) -> None:
            await asyncio.Event().wait()

    async def handler(request: web.Request) -> object:
        return ended

    request = make_mocked_request("GET", "/api/v1/events?follow", headers={"Cookie": "login=secret"})
    request.match_info.route.resource = None
    assert await require_token(TOKEN, Logins())(request, handler) is ended
    gc.collect()
    assert not recwarn.list


@pytest.mark.parametrize(("most", "expected"), [(None, "at least 1"), (9, "1 to 9")])
def test_number_out_of_range_is_rejected_with_its_range(most: int | None, expected: str) -> None:
    with pytest.raises(PistageError, match=f"limit: expected {expected}, got 0"):
        number_in(make_mocked_request("GET", "/?limit=0"), "limit", 5, least=1, most=most)

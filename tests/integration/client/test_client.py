"""Tests that the Python API client handles failing servers, with scripted fake masters.

The masters are down, redirect, return errors, or cut off their responses. Requests must fail over, and log and event
streams must resume without loss or repetition. A gap is a marker for missing log bytes.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, unused_port

from pistage.client import Chunk, Client, Gap, Line, Pattern, Selection
from pistage.client.sockets import SocketNetwork
from pistage.client.transport import Transport
from pistage.errors import Code, PistageError
from tests.support.cli.fake_logs import Piece, Printed, gap
from tests.support.client_networks import each_network, on_each_network  # noqa: F401 - the fixture of this mark

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Serve = Callable[[dict[str, Handler]], Awaitable[str]]


@pytest.fixture
async def serve() -> AsyncIterator[Serve]:
    """Yield a function that starts a fake master with the given routes ("GET /path") and returns its URL."""
    async with AsyncExitStack() as stack:

        async def start(routes: dict[str, Handler]) -> str:
            app = web.Application()
            for route, handler in routes.items():
                method, path = route.split()
                app.router.add_route(method, f"/api/v1{path}", handler)
            server = await stack.enter_async_context(TestServer(app))
            return str(server.make_url("")).rstrip("/")

        yield start


def problem(error: PistageError) -> web.Response:
    return web.json_response(error.to_problem(), status=error.http_status, content_type="application/problem+json")


def cut(request: web.Request) -> None:
    """Drop the connection as a kill -9 does."""
    assert request.transport is not None
    request.transport.abort()


async def collect(stream: AsyncIterator[bytes]) -> bytes:
    return b"".join([data async for data in stream])


def over(is_over: bool = True) -> Handler:
    async def run(request: web.Request) -> web.Response:
        return web.json_response({"id": "r", "finished_at": "2024-01-01T00:00:00Z" if is_over else None})

    return run


async def hello(request: web.Request) -> web.Response:
    return web.Response(body=b"hello"[int(request.query.get("offset", "0")) :])


@on_each_network
async def test_token_is_sent_in_a_header_and_never_in_the_url(serve: Serve) -> None:
    seen: list[web.Request] = []

    async def cluster(request: web.Request) -> web.Response:
        seen.append(request)
        return web.json_response({})

    async with Client([await serve({"GET /cluster": cluster})], "secret") as client:
        await client.fetch_cluster()
    assert seen[0].headers["Authorization"] == "Bearer secret"
    assert "secret" not in str(seen[0].url)


@on_each_network
async def test_retried_submission_keeps_its_idempotency_key(serve: Serve) -> None:
    keys: list[str] = []

    async def submit(request: web.Request) -> web.StreamResponse:
        keys.append(request.headers["Idempotency-Key"])
        if len(keys) == 1:
            return problem(PistageError(Code.UNAVAILABLE, "no leader"))
        if len(keys) == 2:
            await request.read()
            cut(request)
        return web.json_response({"id": "r", "name": "n", "number": 1, "state": "queued"}, status=201)

    async with Client([await serve({"POST /runs": submit})]) as client:
        assert (await client.submit_run({"definition": "name: n"}))["id"] == "r"
        await client.submit_run({"definition": "name: n"})
    assert len(set(keys[:3])) == 1
    assert keys[3] != keys[0]


@on_each_network
async def test_dead_master_is_skipped(serve: Serve) -> None:
    async def cluster(request: web.Request) -> web.Response:
        return web.json_response({"node": "b"})

    dead = f"http://127.0.0.1:{unused_port()}"
    async with Client([dead, await serve({"GET /cluster": cluster})]) as client:
        assert (await client.fetch_cluster())["node"] == "b"
        assert client.server != dead


@on_each_network
async def test_client_follows_a_redirect_or_leader_hint_and_resends_the_token(serve: Serve) -> None:
    asked: list[str | None] = []

    async def leader(request: web.Request) -> web.Response:
        asked.append(request.headers.get("Authorization"))
        return web.json_response({"node": "leader"})

    leader_url = await serve({"GET /cluster": leader})

    async def redirects(request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": f"{leader_url}/api/v1/cluster"})

    async def hints(request: web.Request) -> web.Response:
        return problem(PistageError(Code.UNAVAILABLE, "not the leader", details={"leader": leader_url}))

    for follower in (redirects, hints):
        async with Client([await serve({"GET /cluster": follower})], "t") as client:
            assert (await client.fetch_cluster())["node"] == "leader"
    assert asked == ["Bearer t", "Bearer t"]


@pytest.mark.parametrize("is_known", [True, False])
async def test_logs_are_requested_from_the_leader_if_it_is_configured(serve: Serve, is_known: bool) -> None:
    asked: list[str] = []

    def master(name: str, leader: str) -> Handler:
        async def answer(request: web.Request) -> web.Response:
            asked.append(name)
            headers = {"Pistage-Leader": leader} if leader else {}
            if request.path.endswith("/logs"):
                return web.Response(body=b"hello" if request.query.get("offset", "0") == "0" else b"", headers=headers)
            return web.json_response({"id": "r", "finished_at": "2024-01-01T00:00:00Z"}, headers=headers)

        return answer

    def routes(answer: Handler) -> dict[str, Handler]:
        return {"GET /runs/r": answer, "GET /runs/r/logs": answer}

    leader = await serve(routes(master("leader", "")))
    other = await serve(routes(master("other", leader + "/")))
    async with Client([other, leader] if is_known else [other]) as client:
        await client.fetch_run("r")
        assert await collect(client.follow_bytes("r")) == b"hello"
    assert asked[:2] == ["other", "leader" if is_known else "other"]


async def test_logs_come_from_other_masters_if_the_leader_is_down(serve: Serve) -> None:
    dead = f"http://127.0.0.1:{unused_port()}"

    async def run(request: web.Request) -> web.Response:
        return web.json_response({"id": "r", "finished_at": "2024-01-01T00:00:00Z"}, headers={"Pistage-Leader": dead})

    async with Client([await serve({"GET /runs/r": run, "GET /runs/r/logs": hello}), dead]) as client:
        await client.fetch_run("r")
        assert await collect(client.follow_bytes("r")) == b"hello"


async def test_log_stream_continues_elsewhere_when_a_master_stops(serve: Serve) -> None:
    async def stopping(request: web.Request) -> web.Response:
        is_first = request.query.get("offset", "0") == "0"
        return web.Response(body=b"hel") if is_first else problem(PistageError(Code.UNAVAILABLE, "it stops"))

    servers = [await serve({"GET /runs/r/logs": logs, "GET /runs/r": over()}) for logs in (stopping, hello)]
    async with Client(servers, first_patience_s=0) as client:  # every stream lasts longer than this
        assert await collect(client.follow_bytes("r")) == b"hello"


@on_each_network
async def test_error_response_is_raised_with_its_code_hint_and_details(serve: Serve) -> None:
    findings = [{"severity": "error", "message": "no name", "line": 1}]

    async def submit(request: web.Request) -> web.Response:
        return problem(PistageError(Code.INVALID, "1 error", hint="mend it", details={"findings": findings}))

    async with Client([await serve({"POST /runs": submit})]) as client:
        with pytest.raises(PistageError, match="1 error") as caught:
            await client.submit_run({"definition": ""})
    assert caught.value.code == Code.INVALID
    assert caught.value.hint == "mend it"
    assert caught.value.details["findings"] == findings


@on_each_network
async def test_foreign_error_response_is_reported_by_its_status(serve: Serve) -> None:
    async def teapot(request: web.Request) -> web.Response:
        return web.Response(status=403, text="<html>")

    async with Client([await serve({"GET /cluster": teapot})]) as client:
        with pytest.raises(PistageError, match="answered 403") as caught:
            await client.fetch_cluster()
        assert caught.value.exit_code == 4


async def hang(request: web.Request) -> web.Response:
    await asyncio.Event().wait()
    raise AssertionError("unreachable")


async def hang_in_the_body(request: web.Request) -> web.Response:
    await web.StreamResponse(headers={"Content-Length": "2"}).prepare(request)
    return await hang(request)


async def answer_empty(request: web.Request) -> web.Response:
    return web.json_response({})


@pytest.mark.parametrize("handler", [hang, hang_in_the_body])
async def test_last_master_is_tried_although_two_that_hang_have_used_up_the_time(
    serve: Serve, handler: Handler
) -> None:
    servers = [await serve({"GET /cluster": one}) for one in (handler, handler, answer_empty)]
    async with Client(servers) as client:
        assert await client.fetch_cluster() == {}


async def test_every_master_is_tried_although_one_names_a_leader_that_hangs(serve: Serve) -> None:
    hung = await serve({"GET /cluster": hang})

    async def name_the_leader(request: web.Request) -> web.Response:
        return problem(PistageError(Code.UNAVAILABLE, "ask the leader", details={"leader": hung}))

    servers = [hung, await serve({"GET /cluster": name_the_leader}), await serve({"GET /cluster": answer_empty})]
    async with Client(servers) as client:
        assert await client.fetch_cluster() == {}


async def test_client_gives_up_after_one_try_of_each_master_that_hangs(serve: Serve) -> None:
    asked = []

    async def note_and_hang(request: web.Request) -> web.Response:
        asked.append(f"http://{request.host}")
        return await hang(request)

    servers = [await serve({"GET /cluster": note_and_hang}) for _ in range(3)]
    async with Client(servers) as client:
        with pytest.raises(PistageError, match="no master answers"):
            await client.fetch_cluster()
    assert asked == servers


@on_each_network
async def test_unreachable_master_fails_quickly_with_a_hint() -> None:
    async with Client([f"http://127.0.0.1:{unused_port()}"], first_patience_s=0.2) as client:
        with pytest.raises(PistageError, match="no master answers") as caught:
            await client.fetch_cluster()
    assert caught.value.exit_code == 7
    assert caught.value.message.endswith(": connection refused")
    assert caught.value.hint


def test_simultaneous_stream_failures_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    transport = Transport(["http://127.0.0.1:1"], None)
    transport.tell_of_loss()
    transport.tell_of_loss()
    assert [record.message for record in caplog.records] == ["lost the connection to the master; reconnecting"]


def test_stream_failures_in_several_threads_are_reported_once() -> None:
    told: list[str] = []
    client = Client(["http://127.0.0.1:1"], network=SocketNetwork(), tell=told.append)
    client.another()._transport.tell_of_loss()
    client.another()._transport.tell_of_loss()
    assert told == ["lost the connection to the master; reconnecting"]


@pytest.mark.parametrize("server", ["localhost:8470", "http://[::1:8470"])
def test_invalid_server_url_is_rejected(server: str) -> None:
    with pytest.raises(PistageError, match="expected a URL") as caught:
        Client([server])
    assert caught.value.exit_code == 2


@on_each_network
async def test_names_of_runs_and_actions_are_one_segment_of_the_path(serve: Serve) -> None:
    names: list[str] = []

    async def show(request: web.Request) -> web.Response:
        names.append(request.match_info["id"])
        return web.json_response({"id": "r"})

    async with Client([await serve({"GET /runs/{id}": show})]) as client:
        for name in ("Clone Repo, Pistages if omitted#42", "a/b#1", "../../x", "ü%2F?#3"):
            await client.fetch_run(name)
            assert names[-1] == name


@on_each_network
async def test_event_stream_resumes_after_the_last_complete_event(serve: Serve) -> None:
    resumed_after: list[str | None] = []

    async def events(request: web.Request) -> web.StreamResponse:
        resumed_after.append(request.headers.get("Last-Event-ID"))
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        if len(resumed_after) == 1:
            await response.write(b": hello\n\nid: 1\nevent: run_started\ndata: {}\n\nid: 2\nevent: task_q")
            cut(request)
        elif len(resumed_after) == 2:  # the master ends the stream cleanly, but too early
            await response.write(b'id: 2\nevent: task_queued\ndata: {"task":\ndata: "a"}\n\n')
        else:
            await response.write(b"id: 3\nevent: run_finished\ndata: {}\n\n")
        return response

    async with Client([await serve({"GET /runs/r/events": events, "GET /runs/r": over(False)})]) as client:
        got = [(event.id, event.kind, event.fields) async for event in client.follow_events("r")]
    assert got == [("1", "run_started", {}), ("2", "task_queued", {"task": "a"}), ("3", "run_finished", {})]
    assert resumed_after == [None, "1", "2"]


@on_each_network
async def test_bytes_arrive_once_however_often_the_stream_breaks(serve: Serve) -> None:
    payload = bytes(range(256)) * 64
    offsets: list[int] = []

    async def logs(request: web.Request) -> web.StreamResponse:
        offset = int(request.query["offset"])
        offsets.append(offset)
        assert request.headers["Accept"] == "application/octet-stream"
        assert request.query["stream"] == "stdout"
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(payload[offset : offset + 5000])
        if len(offsets) % 2:
            cut(request)
        return response

    async with Client([await serve({"GET /runs/r/logs": logs, "GET /runs/r": over()})]) as client:
        got = await collect(client.follow_bytes("r", Selection(stream="stdout")))
    assert got == payload
    assert offsets[0] == 0


class Breaking:
    """A fake log route that cuts off every response but the last. The logs grow from each response to the next."""

    def __init__(self, *stages: Printed, cut_at: float = 0.6) -> None:
        self.stages = list(stages)
        self.cut_at = cut_at
        self.queries: list[dict[str, str]] = []

    async def logs(self, request: web.Request) -> web.StreamResponse:
        query = dict(request.query)
        self.queries.append(query)
        is_followed = "follow" in query  # other requests are only preliminary lookups
        stage = self.stages[0]
        body = b"".join(stage.answer(request.headers["Accept"], query))
        response = web.StreamResponse()
        await response.prepare(request)
        if is_followed and len(self.stages) > 1:
            self.stages.pop(0)
            await response.write(body[: int(len(body) * self.cut_at)])
            cut(request)
        await response.write(body)
        return response

    def routes(self) -> dict[str, Handler]:
        return {"GET /runs/r/logs": self.logs, "GET /runs/r": over()}


def growing(pieces: list[Piece], *counts: int, part_bytes: int = 64 * 1024) -> list[Printed]:
    """Return stages of the same logs with more chunks each time. The run has finished in the last stage."""
    stages = [Printed(pieces[:count], part_bytes, is_over=False) for count in counts]
    return [*stages, Printed(pieces, part_bytes)]


async def test_chunks_resume_after_the_last_complete_chunk(serve: Serve) -> None:
    pieces = [Piece("t", "1", "stdout", b"%d\xff" % number + b"x" * 200) for number in range(5)]
    master = Breaking(*growing(pieces, 2, 4))
    async with Client([await serve(master.routes())]) as client:
        got = [chunk async for chunk in client.follow_chunks("r")]
    assert [(one.number, one.data) for one in got if isinstance(one, Chunk)] == [
        (number, piece.data) for number, piece in enumerate(pieces)
    ]
    assert [query["offset"] for query in master.queries[:3]] == ["0", "0", "1"]


@on_each_network
async def test_split_chunk_resumes_in_the_middle(serve: Serve) -> None:
    pieces = [Piece("t", "1", "stdout", "ü✓".encode() * 50), Piece("t", "1", "stdout", b"end")]
    master = Breaking(*growing(pieces, 1, 2, part_bytes=7))
    async with Client([await serve(master.routes())]) as client:
        got = [chunk async for chunk in client.follow_chunks("r") if isinstance(chunk, Chunk)]
    assert b"".join(chunk.data for chunk in got) == pieces[0].data + b"end"
    assert {chunk.number for chunk in got} == {0, 1}


async def test_gap_is_yielded_once_at_its_position(serve: Serve) -> None:
    pieces = [
        Piece("t", "1", "stdout", b"head"),
        gap("t", "1", "7 bytes are not kept"),
        Piece("t", "1", "stdout", b"tail"),
    ]
    master = Breaking(*growing(pieces, 2), cut_at=1.0)
    async with Client([await serve(master.routes())]) as client:
        got = [chunk async for chunk in client.follow_chunks("r")]
    assert [type(one) for one in got] == [Chunk, Gap, Chunk]
    assert isinstance(got[1], Gap)
    assert (got[1].missing, got[1].reason, got[1].text) == (7, "limit", "7 bytes are not kept")


LINES = [Piece("t", "1", "stdout", b"%d " % number + b"x" * 40 + b"\nhalf ") for number in range(20)]


@pytest.mark.parametrize("tail", [0, 1, 3, 50])
async def test_following_a_tail_yields_each_line_once(serve: Serve, tail: int) -> None:
    master = Breaking(*growing(LINES, 5, 10, 15))
    async with Client([await serve(master.routes())]) as client:
        got = [line async for line in client.follow_lines("r", tail=tail) if isinstance(line, Line)]
    first = max(0, 6 - max(tail, 1))  # five lines were complete, and the unfinished sixth counts as the last
    assert [line.line for line in got] == list(range(first, 21))
    assert [line.text for line in got[-2:]] == ["half 19 " + "x" * 40, "half "]


@pytest.mark.parametrize("tail", [0, 1, 3, 50])
async def test_following_a_tail_yields_each_byte_once(serve: Serve, tail: int) -> None:
    whole = b"".join(piece.data for piece in LINES)
    there = b"".join(piece.data for piece in LINES[:5])
    master = Breaking(*growing(LINES, 5, 10, 15))
    async with Client([await serve(master.routes())]) as client:
        got = await collect(client.output("r").follow_bytes(Selection(), tail=tail))
    last = b"".join(there.splitlines(keepends=True)[-tail:]) if tail else b""
    assert got == last + whole[len(there) :]


async def test_tail_loses_no_unfinished_line_of_concurrent_steps(serve: Serve) -> None:
    """Task b has the last line. It completes that line first, which then takes the number of a's unfinished line."""
    pieces = [
        Piece("a", "1", "stdout", b"whole\na opens"),
        Piece("b", "1", "stdout", b"b opens"),
        Piece("b", "1", "stdout", b", b ends\n"),
        Piece("a", "1", "stdout", b", a ends\n"),
    ]
    master = Breaking(*growing(pieces, 2))
    async with Client([await serve(master.routes())]) as client:
        got = [line.text async for line in client.follow_lines("r", tail=1) if isinstance(line, Line)]
    assert got == ["b opens, b ends", "a opens, a ends"]


async def test_followed_search_resumes_after_the_last_match(serve: Serve) -> None:
    pieces = [Piece("t", "1", "stdout", b"ERROR %d\nfine\n" % number) for number in range(12)]
    master = Breaking(*growing(pieces, 4, 8))
    pattern = Pattern(text="error [0-9]+$", is_regex=True, ignores_case=True)
    async with Client([await serve(master.routes())]) as client:
        lines = client.follow_lines("r", pattern=pattern, limit=10)
        got = [line.text async for line in lines if isinstance(line, Line)]
    assert got == [f"ERROR {number}" for number in range(10)]
    assert master.queries[0] | {"grep": "error [0-9]+$", "regex": "1", "ignore_case": "1"} == master.queries[0]
    assert master.queries[-1]["offset"] != "0"


async def test_interrupted_search_yields_the_remaining_matches(serve: Serve) -> None:
    lines = [
        {
            "kind": "line",
            "run": run,
            "name": "demo",
            "number": 3 - place,
            "task": "t",
            "attempt": 1,
            "step": "1",
            "stream": "stdout",
            "line": line,
            "at": "",
            "text": f"{run} {line}",
        }
        for place, run in enumerate("zyx")
        for line in (4, 7)
    ]
    end = {"kind": "end", "next": "more", "runs": 3}
    asked: list[dict[str, str]] = []

    async def logs(request: web.Request) -> web.StreamResponse:
        asked.append(dict(request.query))
        body = b"".join(json.dumps(value).encode() + b"\n" for value in [*lines, end])
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(body[: len(body) * len(asked) // 3])
        if len(asked) == 2:
            cut(request)
        return response  # the first response ends cleanly, but lacks its end record and so is incomplete

    async with Client([await serve({"GET /logs": logs})]) as client:
        found = client.search_output(Pattern(text="x y"), name="demo", state=None, limit=6)
        got = [value async for value in found]
    assert got == [*lines, end]
    assert asked == [{"grep": "x y", "name": "demo", "limit": "6"}] * 3


async def test_search_continues_until_the_limit_or_the_last_run(serve: Serve) -> None:
    """A master searches for ten seconds at a time, and returns a cursor for where it stopped."""
    asked: list[dict[str, str]] = []

    async def logs(request: web.Request) -> web.StreamResponse:
        asked.append(dict(request.query))
        page = len(asked)
        line = {
            "kind": "line",
            "run": f"r{page}",
            "name": "demo",
            "number": page,
            "task": "t",
            "attempt": 1,
            "step": "1",
            "stream": "stdout",
            "line": 0,
            "at": "",
            "text": "x",
        }
        cut = [line | {"is_cut": True}, line]
        end = {"kind": "end", "next": f"c{page}" if page < 4 else None, "runs": 2}
        return web.Response(body=b"".join(json.dumps(value).encode() + b"\n" for value in [*cut, end]))

    async with Client([await serve({"GET /logs": logs})]) as client:
        *lines, end = [value async for value in client.search_output(Pattern(text="x"), limit=3)]
        assert [line["number"] for line in lines] == [1, 1, 2, 2, 3, 3]
        assert end == {"kind": "end", "next": "c3", "runs": 6}
        assert [(one["limit"], one.get("cursor")) for one in asked] == [("3", None), ("2", "c1"), ("1", "c2")]
        *lines, end = [value async for value in client.search_output(Pattern(text="x"), cursor="c3")]
    assert (len(lines), end) == (2, {"kind": "end", "next": None, "runs": 2})
    assert asked[-1]["cursor"] == "c3"


async def test_line_without_a_newline_is_streamed_in_parts(serve: Serve) -> None:
    """The line has 10 MB. After a break the client requests the whole line again, but yields only the remainder."""
    pieces = [Piece("t", "1", "stdout", b"x" * 10_000_000)]
    master = Breaking(*growing(pieces, 1))
    longest = total = 0
    async with Client([await serve(master.routes())]) as client:
        async for line in client.follow_lines("r"):
            assert isinstance(line, Line)
            longest, total = max(longest, len(line.text)), total + len(line.text)
    assert longest <= 64 * 1024
    assert total == 10_000_000


@on_each_network
async def test_log_follower_survives_a_master_restart() -> None:
    """The master shuts down completely, and another server takes over its port."""
    port = unused_port()
    is_back = asyncio.Event()

    async def logs(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"abcdef"[int(request.query["offset"]) : 6 if is_back.is_set() else 3])
        if not is_back.is_set():
            cut(request)
        return response

    def app() -> web.Application:
        made = web.Application()
        made.router.add_get("/api/v1/runs/r/logs", logs)
        made.router.add_get("/api/v1/runs/r", over())
        return made

    async with Client([f"http://127.0.0.1:{port}"]) as client:
        stream = client.follow_bytes("r")
        async with TestServer(app(), port=port):
            assert await anext(stream) == b"abc"
        async with asyncio.TaskGroup() as group:
            rest = group.create_task(collect(stream))
            is_back.set()
            async with TestServer(app(), port=port):
                assert await rest == b"def"


async def test_wait_for_run_survives_a_lost_connection_and_an_election(serve: Serve) -> None:
    streams: list[web.Request] = []

    async def events(request: web.Request) -> web.StreamResponse:
        streams.append(request)
        if len(streams) == 2:
            return web.Response(status=503)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        if len(streams) == 1:
            cut(request)
        else:
            await response.write(b"id: 1\nevent: run_finished\ndata: {}\n\n")
        return response

    async def run(_: web.Request) -> web.Response:
        return web.json_response({"id": "r"} | ({"state": "failed", "finished_at": "now"} if streams[2:] else {}))

    async with Client([await serve({"GET /runs/r/events": events, "GET /runs/r": run})]) as client:
        with pytest.raises(PistageError) as raised:
            await client.wait_for_run("r", timeout_s=0)
        assert raised.value.code == "timeout"
        assert (await client.wait_for_run("r"))["state"] == "failed"

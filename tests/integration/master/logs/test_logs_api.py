"""Tests of the HTTP API for reading and searching step logs, on a real master.

They cover formats, gaps (markers for missing bytes), lost logs, long lines, searches across runs, and invalid queries.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.model import Result, State, StreamEnd
from pistage.master.logs.replication import OutputReplication
from tests.support.cases import each
from tests.support.master import expected_logs
from tests.support.master.expected_logs import BEGIN
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.logs.frames import a_run, frame, objects

EVENTS = {"Accept": "text/event-stream"}
BYTES = {"Accept": "application/octet-stream"}


async def gap(agent: FakeAgent, assign: wire.Assign, offset: int, length: int, reason: str) -> None:
    place = {"attempt_id": assign.attempt_id, "step": "1", "stream": 1, "offset": offset}
    await agent.send(wire.OutputGap(**place, length=length, at=BEGIN, reason=wire.GapReason(reason)))
    await agent.receive(wire.OutputAck)


async def read(api: Api, run_id: str, query: str = "", headers: dict[str, str] | None = None) -> str:
    async with api.session.get(f"{api.url}/api/v1/runs/{run_id}/logs?{query}", headers=headers) as response:
        assert response.status == 200, await response.text()
        return (await response.read()).decode()


async def ended(agent: FakeAgent, assign: wire.Assign, *, length: int, missing: int = 0) -> None:
    """Report that the step printed `length` bytes."""
    result = Result(state=State.SUCCEEDED, exit_code=0)
    key = {"at": BEGIN + 9_000, "attempt_id": assign.attempt_id, "fence": assign.fence}
    stdout = StreamEnd(length=length, sha256="", missing=missing)
    await agent.report(c.StepFinished(**key, step="1", result=result, stdout=stdout), c.Finished(**key, result=result))


async def test_text_format_is_cleaned_and_byte_format_is_exact(tmp_path: Path) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        whole = "\x1b[32mgrün\x1b[0m\r\n".encode() + b"\xff\n"
        await frame(agent, assign, whole[:7], 0)
        await frame(agent, assign, whole[7:], 7)  # in the middle of the ü
        assert await read(api, run_id) == "grün\n\ufffd\n"
        assert await read(api, run_id, "ansi=1") == "\x1b[32mgrün\x1b[0m\r\n\ufffd\n"
        stamp = "2026-09-21T14:13:20.000Z"
        assert await read(api, run_id, "timestamps=1") == f"{stamp} grün\n{stamp} \ufffd\n"
        url = f"{api.url}/api/v1/runs/{run_id}/logs"
        for asked, headers in ((url, BYTES), (f"{url}?download=1", {"Accept": "text/html, */*"})):
            async with api.session.get(asked, headers=headers) as response:
                assert await response.read() == whole
                assert response.content_type == "application/octet-stream"
                assert response.headers["Content-Disposition"].startswith('attachment; filename="Hello-1.log"')
                assert response.headers["X-Content-Type-Options"] == "nosniff"


async def test_a_gap_is_reported_at_its_position_in_every_format_but_raw_bytes(tmp_path: Path) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        await frame(agent, assign, b"head\nbroken", 0)
        await gap(agent, assign, 11, 0, "limit")
        await gap(agent, assign, 11, 4321, "limit")
        await frame(agent, assign, b"off\ntail", 4332)
        full = "the step or its run has reached the log limit: the rest is omitted"
        assert await read(api, run_id) == f"head\nbroken\n[{full}]\n[4,321 bytes were left out]\noff\ntail"
        assert await read(api, run_id, headers=BYTES) == "head\nbrokenoff\ntail"
        pieces = await objects(api, f"runs/{run_id}/logs")
        assert [(one["kind"], one["number"], one["offset"]) for one in pieces] == [
            ("output", 0, 0),
            ("gap", 1, 11),
            ("gap", 2, 11),
            ("output", 3, 4332),
        ]
        assert [(one["missing"], one["reason"]) for one in pieces[1:3]] == [(None, "limit"), (4321, "limit")]
        lines = await objects(api, f"runs/{run_id}/logs?by=line")
        told = [(one.get("line"), one["text"], one.get("is_open")) for one in lines]
        assert told == [
            (0, "head", None),
            (1, "broken", True),
            (None, full, None),
            (None, "4,321 bytes were left out", None),
            (1, "off", None),
            (2, "tail", True),
        ]
        await ended(agent, assign, length=4340, missing=4321)
        events = await read(api, run_id, headers=EVENTS)
        assert [line for line in events.splitlines() if line.startswith("event: ")] == [
            "event: output",
            "event: gap",
            "event: gap",
            "event: output",
            "event: end",
        ]


async def test_acknowledged_logs_that_no_master_has_are_reported_as_lost(tmp_path: Path) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        await frame(agent, assign, b"all that is left", 0)
        assert "lost" not in await read(api, run_id)
        await ended(agent, assign, length=1016, missing=0)
        assert await read(api, run_id) == (
            "all that is left\n[1,000 bytes are lost: the masters that had them are gone]\n"
        )
        *_, last = await objects(api, f"runs/{run_id}/logs")
        assert (last["kind"], last["reason"], last["missing"], last["offset"]) == ("gap", "lost", 1000, 16)
        assert [one["kind"] for one in await objects(api, f"runs/{run_id}/logs?by=line")] == ["line", "gap"]
        again = await objects(api, f"runs/{run_id}/logs?offset={last['number']}")
        assert again == [last], "its number is where it stands"
        assert await objects(api, f"runs/{run_id}/logs?offset={last['number'] + 1}") == []
        assert await read(api, run_id, headers=BYTES) == "all that is left"


async def test_large_chunk_is_split_into_resumable_events(tmp_path: Path) -> None:
    data = ("ä" * 20_000 + "\x00" * 9_000).encode() + b"\xff" * 20_000
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        await frame(agent, assign, b"first\n", 0)
        await frame(agent, assign, data, 6)
        await ended(agent, assign, length=6 + len(data))
        events = _events(await read(api, run_id, headers=EVENTS))
        assert len(events) > 5 and all(len(raw) < 17_000 for _, _, raw in events)
        assert (
            b"".join(expected_logs.bytes_of(json.loads(raw)) for _, kind, raw in events if kind == "output")
            == b"first\n" + data
        )
        assert [event_id for event_id, *_ in events[:2]] == ["0", "1.8192"] and events[-2][0] == "1"
        for number, (event_id, _, _) in enumerate(events[:-1]):
            rest = _events(await read(api, run_id, headers=EVENTS | {"Last-Event-ID": event_id}))
            assert rest == events[number + 1 :], event_id


def _events(text: str) -> list[tuple[str, str, str]]:
    """Parse server-sent events into tuples of id, kind and data."""
    found = []
    for raw in text.split("\n\n")[:-1]:
        fields = dict(line.partition(": ")[::2] for line in raw.splitlines())
        found.append((fields.get("id", ""), fields["event"], fields["data"]))
    return found


async def test_a_long_line_is_sent_in_parts_that_carry_its_number(tmp_path: Path) -> None:
    line = ("0123456789" * 6_553 + "é€" * 10).encode() * 3
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        whole = b"short\n" + line + b"\nopen"
        for start in range(0, len(whole), 50_000):
            await frame(agent, assign, whole[start : start + 50_000], start)
        for query in ("by=line", "by=line&offset=1"):
            parts = [one for one in await objects(api, f"runs/{run_id}/logs?{query}") if one["line"] == 1]
            assert "".join(part["text"] for part in parts) == line.decode()
            assert [part.get("is_cut", False) for part in parts] == [True] * (len(parts) - 1) + [False]
            assert all(len(part["text"].encode()) > 65_000 for part in parts[:-1])
        last = await objects(api, f"runs/{run_id}/logs?by=line&offset=-1")
        assert [(one["line"], one["text"], one["is_open"]) for one in last] == [(2, "open", True)]
        assert await read(api, run_id, "by=line&offset=-1", BYTES) == "open"
        assert (await read(api, run_id, "by=line")).encode() == whole + b"\n"


@pytest.mark.parametrize("by", ["piece", "line", "byte"])
async def test_following_from_any_position_continues_until_the_run_ends(tmp_path: Path, by: str) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        await frame(agent, assign, b"one\ntwo\n", 0)
        offset = {"piece": 2, "line": 3, "byte": 10}[by]  # beyond the current end of the logs
        url = f"{api.url}/api/v1/runs/{run_id}/logs?follow=1&by={by}&offset={offset}"
        async with asyncio.timeout(60), api.session.get(url, headers=BYTES) as response:
            await frame(agent, assign, b"three\n", 8)
            await frame(agent, assign, b"four\nfive\n", 14)
            await ended(agent, assign, length=24)
            found = await response.read()
        assert found == {"piece": b"four\nfive\n", "line": b"four\nfive\n", "byte": b"ree\nfour\nfive\n"}[by]


@pytest.fixture
async def a_printed_run(tmp_path: Path) -> AsyncIterator[tuple[Api, str]]:
    async with a_run(tmp_path) as (api, _, _, run_id):
        yield api, run_id


@each(
    ("query", "headers", "status"),
    [
        ("by=word", {}, 400),
        ("order=random", {}, 400),
        ("order=time&follow=1", {}, 400),
        ("since=yesterday", {}, 400),
        ("since=2026-01-01T00:00:00", {}, 400),
        ("offset=1.5", {}, 400),
        ("limit=0", {}, 400),
        ("grep=%0A", {}, 400),
        ("grep=(&regex=1", {}, 400),
        ("grep=x", EVENTS, 400),
        ("by=line", EVENTS, 400),
        ("task=none", {}, 404),
        ("since=2026-01-01T00:00:00%2B02:00&until=1790000000000", {}, 200),
    ],
)
async def test_invalid_query_is_rejected_before_streaming_starts(
    a_printed_run: tuple[Api, str], query: str, headers: dict[str, str], status: int
) -> None:
    api, run_id = a_printed_run
    found = await api.call("GET", f"/api/v1/runs/{run_id}/logs?{query}", headers=headers)
    assert found[0] == status, found


async def test_search_across_runs_pages_from_newest_to_oldest(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        titles = []
        for number in range(5):
            run = await api.submit()
            titles.append((run["id"], "Hello", run["number"]))
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            text = b"".join(
                b"run %d line %d %s\n" % (number, line, b"even" if line % 2 == 0 else b"odd") for line in range(6)
            )
            await agent.print(assign, text)
            await agent.finish(assign, length=len(text))
        found = await objects(api, "logs?grep=even")
        assert found[-1] == {"kind": "end", "next": None, "runs": 5}
        expected = [(*title, line) for title in reversed(titles) for line in (0, 2, 4)]
        assert [(one["run"], one["name"], one["number"], one["line"]) for one in found[:-1]] == expected
        some: list[tuple[Any, ...]] = []
        cursor = ""
        while True:
            *lines, end = await objects(api, f"logs?grep=EVEN&ignore_case=1&limit=2{cursor}")
            some += [(one["run"], one["name"], one["number"], one["line"]) for one in lines]
            if end["next"] is None:
                break
            cursor = f"&cursor={end['next']}"
        assert some == expected
        assert len(await objects(api, "logs?grep=run&name=Other")) == 1
        assert len(await objects(api, "logs?grep=run&state=failed")) == 1
        assert len(await objects(api, "logs?grep=line&since=2100-01-01T00:00:00Z")) == 1
        assert len(await objects(api, "logs?grep=^run+[0-2]+line+5&regex=1")) == 1 + 3
        assert (await api.call("GET", "/api/v1/logs"))[0] == 400
        assert (await api.call("GET", "/api/v1/logs?grep=x&cursor=abc"))[0] == 400


async def test_a_search_compares_only_a_few_runs_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an election, a comparison of many runs with the other masters would exceed its timeout."""
    compared, readable = set(), OutputReplication.readable

    async def recorded(replication: OutputReplication, run_id: str) -> int:
        compared.add(run_id)
        return await readable(replication, run_id)

    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        for _ in range(20):
            await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.print(assign, b"found\n")
            await agent.finish(assign, length=6)
        monkeypatch.setattr(OutputReplication, "readable", recorded)
        assert len(await objects(api, "logs?grep=found&limit=1")) == 1 + 1
        assert 1 <= len(compared) <= 10
        assert len(await objects(api, "logs?grep=found")) == 20 + 1


@pytest.mark.parametrize("limit", [1, 2, 3])
async def test_a_search_continues_after_a_line_that_a_gap_interrupts(tmp_path: Path, limit: int) -> None:
    async with a_run(tmp_path) as (api, agent, assign, _):
        texts = [b"x 0\nx 1 broken", b"x 1 again", b"x 1\nx 2\n"]
        at = 0
        for number, text in enumerate(texts):
            if number:
                await gap(agent, assign, at, 10, "engine")
                at += 10
            await frame(agent, assign, text, at)
            at += len(text)
        found: list[tuple[int, str]] = []
        cursor = ""
        while True:
            *lines, end = await objects(api, f"logs?grep=x&limit={limit}{cursor}")
            assert len(lines) == limit or end["next"] is None
            found += [(one["line"], one["text"]) for one in lines]
            if end["next"] is None:
                break
            cursor = f"&cursor={end['next']}"
        assert found == [(0, "x 0"), (1, "x 1 broken"), (1, "x 1 again"), (1, "x 1"), (2, "x 2")]

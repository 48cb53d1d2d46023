"""Tests of reading logs from a real master over a connection that keeps breaking. All data must arrive exactly once."""

import asyncio
import random
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Any

import pytest

from pistage.client import Client, Pattern, Selection
from tests.support import nightly
from tests.support.breaking_proxy import through_a_breaking_line
from tests.support.master import expected_logs
from tests.support.master.fakes import TOKEN, a_master, an_agent


async def collected(stream: AsyncGenerator[Any]) -> list[Any]:
    return [value async for value in stream]


def readings(client: Client, run_id: str, chance: random.Random, *, is_followed: bool) -> list[AsyncGenerator[Any]]:
    """Return one reader for every way of reading logs, with parameters drawn from `chance`."""
    out = client.output(run_id)
    some = Selection(task=chance.choice([None, *expected_logs.TASKS]), stream=chance.choice([None, "stdout"]))
    since = str(expected_logs.BEGIN + chance.randrange(6000))
    timed = Selection(since=since, until=chance.choice([None, str(expected_logs.BEGIN + 9000)]))
    tail, limit = chance.randrange(1, 12), chance.randrange(1, 30)
    given = {"is_followed": is_followed}
    ways = [
        out.follow_bytes(some, **given),
        out.follow_bytes(some, tail=tail, **given),
        out.follow_bytes(timed, **given),
        out.follow_bytes(some, tail=tail, limit=limit, **given),
        out.follow_pieces(some, **given),
        out.follow_pieces(timed, start=chance.randrange(30), **given),
        out.follow_lines(some, **given),
        out.follow_lines(some, tail=tail, **given),
        out.follow_lines(timed, limit=limit, **given),
        out.follow_lines(some, pattern=Pattern(text="needle"), tail=tail * 10, **given),
        out.follow_lines(some, pattern=Pattern(text="^a|X.x$", is_regex=True, ignores_case=True), limit=limit, **given),
    ]
    if not is_followed:
        ways += [
            out.follow_pieces(Selection(is_by_time=True), **given),
            out.follow_lines(Selection(is_by_time=True), tail=tail, **given),
            out.follow_lines(Selection(is_by_time=True), pattern=Pattern(text="x"), **given),
        ]
    return ways


def joined(values: Sequence[Any]) -> Any:
    """Join the values that were read, so that results compare equal regardless of how they were split."""
    if all(isinstance(value, bytes) for value in values):
        return b"".join(values)
    texts: dict[Any, str] = {}
    for value in values:
        name = (value["attempt_id"], value["step"], value["stream"])
        end = f"#{value['line']}\n" if value["kind"] == "line" and not {"is_open", "is_cut"} & value.keys() else ""
        texts[name] = texts.get(name, "") + str(value.get("data") or value["text"]) + end
    return sorted(texts.items())


def some_cuts(chance: random.Random) -> list[int]:
    """Return random numbers of response bytes between connection breaks. A response header has about 300 bytes."""
    return [chance.randrange(200, 4000) for _ in range(chance.randrange(5))]


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 5)))
async def test_reads_are_exact_over_a_breaking_connection(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await expected_logs.a_printed_run(api, agent, expected_logs.some_frames(chance, 400))
        async with Client([api.url], TOKEN) as direct, through_a_breaking_line(api) as (client, line):
            expected = [
                await collected(way) for way in readings(direct, run.id, random.Random(seed), is_followed=False)
            ]
            for number, way in enumerate(readings(client, run.id, random.Random(seed), is_followed=False)):
                line.cuts = some_cuts(chance)
                assert joined(await collected(way)) == joined(expected[number]), number
        assert line.breaks > 3


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 3)))
async def test_followed_logs_are_exact_over_a_breaking_connection(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    frames = expected_logs.some_frames(chance, 300)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await expected_logs.a_printed_run(api, agent, frames[:60])
        async with through_a_breaking_line(api) as (client, line):
            line.cuts = [chance.randrange(200, 9000) for _ in range(40)]
            tails = [chance.randrange(8) for _ in range(2)]
            out = client.output(run.id)
            followed: list[AsyncGenerator[Any]] = [
                out.follow_bytes(Selection()),
                out.follow_pieces(Selection()),
                out.follow_lines(Selection()),
                out.follow_bytes(Selection(), tail=tails[0]),
                out.follow_lines(Selection(), tail=tails[1]),
                out.follow_lines(Selection(), pattern=Pattern(text="x")),
            ]
            async with asyncio.TaskGroup() as group:
                reading = [group.create_task(collected(way)) for way in followed]
                for start in range(60, 300, 20):
                    await expected_logs.print_all(agent, run.assigns, frames[start : start + 20])
                for assign in run.assigns.values():
                    await agent.finish(assign)
            assert line.breaks > 3
            whole = [task.result() for task in reading]
            now = [out.follow_bytes(Selection(), is_followed=False), out.follow_pieces(Selection(), is_followed=False)]
            now += [out.follow_lines(Selection(), is_followed=False)]
            now += [out.follow_lines(Selection(), pattern=Pattern(text="x"), is_followed=False)]
            there = [joined(await collected(way)) for way in now]
    assert [joined(values) for values in [*whole[:3], whole[5]]] == there
    assert there[0] == b"".join(frame.data for frame in frames)
    last = joined(whole[3])
    assert last
    assert there[0].endswith(last)
    numbers = [line["line"] for line in whole[4] if line["kind"] == "line" and not {"is_open", "is_cut"} & line.keys()]
    end = there[0].count(b"\n")
    assert numbers == list(range(numbers[0] if numbers else end, end))


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 3)))
async def test_search_is_exact_over_a_breaking_connection(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        for _ in range(2):  # the agent has capacity for two runs
            await expected_logs.a_printed_run(api, agent, expected_logs.some_frames(chance, 150))
        pattern = Pattern(text="x|a line", is_regex=True)
        async with Client([api.url], TOKEN) as direct, through_a_breaking_line(api) as (client, line):
            whole = await collected(direct.search_output(pattern))
            assert len({value["run"] for value in whole[:-1]}) == 2
            line.cuts = [chance.randrange(500, 20_000) for _ in range(8)]
            assert await collected(client.search_output(pattern)) == whole
            assert line.breaks > 3
            pages, cursor = [], None
            while True:
                *found, end = await collected(
                    client.search_output(pattern, limit=chance.randrange(1, 40), cursor=cursor)
                )
                pages += found
                if (cursor := end["next"]) is None:
                    break
            assert pages == whole[:-1]

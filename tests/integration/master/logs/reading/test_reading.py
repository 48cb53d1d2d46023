"""Tests that random log queries against a real master return the same results as a full scan."""

import json
import random
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from pistage.core.values.plaintext import PlainBytes
from pistage.master.api.logs.streaming import SLICE_BYTES
from pistage.master.logs.reading import search
from pistage.master.state.timestamps import rfc3339
from tests.support import nightly
from tests.support.master import expected_logs
from tests.support.master.expected_logs import BEGIN, TASKS, ExpectedLine, Frame, Run, Wanted
from tests.support.master.fakes import Api
from tests.support.master.logs.frames import JSON
from tests.support.master.logs.selections import printed_runs, some_selection

BYTES = {"Accept": "application/octet-stream"}


async def get(api: Api, run_id: str, wanted: Wanted, headers: dict[str, str]) -> bytes:
    async with api.session.get(f"{api.url}/api/v1/runs/{run_id}/logs", params=wanted, headers=headers) as response:
        assert response.status == 200, await response.text()
        return await response.read()


async def get_json(api: Api, run_id: str, wanted: Wanted) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (await get(api, run_id, wanted, JSON)).splitlines()]


def some_times(chance: random.Random, frames: Sequence[Frame]) -> Wanted:
    wanted: Wanted = {}
    span = len(frames) * 100
    if chance.random() < 0.4:
        wanted["since"] = BEGIN + chance.randint(-4000, span)
    if chance.random() < 0.4:
        wanted["until"] = BEGIN + chance.randint(0, span + 4000)
    return wanted


def some_place(chance: random.Random, most: int) -> Wanted:
    wanted: Wanted = {}
    if chance.random() < 0.8:
        wanted["offset"] = chance.randint(-most, most)
    if chance.random() < 0.5:
        wanted["limit"] = chance.choice([1, 2, chance.randint(1, most + 1)])
    return wanted


def seen_piece(piece: dict[str, Any]) -> tuple[Any, ...]:
    common = (piece["number"], piece["task"], piece["step"], piece["stream"], piece["offset"])
    if piece["kind"] == "gap":
        return (*common, piece["reason"], piece["missing"])
    return (*common, expected_logs.bytes_of(piece))


def expected_piece(frame: Frame) -> tuple[Any, ...]:
    common = (frame.number, frame.task, frame.step, expected_logs.STREAMS[frame.stream], frame.offset)
    return (*common, frame.reason, frame.missing or None) if frame.reason else (*common, frame.data)


def seen_line(line: dict[str, Any]) -> tuple[Any, ...]:
    if line["kind"] == "gap":
        return seen_piece(line)
    return line["line"], line["task"], line["step"], line["stream"], line["text"], line.get("is_open", False)


def expected_line(told: ExpectedLine) -> tuple[Any, ...]:
    if told.is_gap:
        return expected_piece(told.frame)
    frame, text = told.frame, told.data.decode("utf-8", "replace")
    return told.count, frame.task, frame.step, expected_logs.STREAMS[frame.stream], text, told.is_open


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 6)))
async def test_random_queries_match_a_full_scan(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    # An index block has 1,024 records, so one run has no block and the other has a few.
    runs = [expected_logs.some_frames(chance, chance.choice([1, 40])), expected_logs.some_frames(chance, 2_500)]
    async with printed_runs(tmp_path, *runs) as (api, made, _):
        for _ in range(nightly.seeds(75, 150)):
            await ask_at_random(api, chance.choice(made), chance)


async def ask_at_random(api: Api, run: Run, chance: random.Random) -> None:
    frames, run_id = run.frames, run.id
    size = sum(len(frame.data) for frame in frames)
    newlines = sum(frame.data.count(b"\n") for frame in frames)
    wanted = some_selection(chance) | some_times(chance, frames)
    match chance.randrange(5):
        case 0:
            wanted |= some_place(chance, size)
            assert await get(api, run_id, wanted, BYTES) == expected_logs.raw(frames, wanted), wanted
        case 1:
            wanted |= {"by": "line"} | some_place(chance, newlines)
            wanted |= {"offset": abs(wanted.get("offset", 0))}
            for time in ("since", "until"):
                wanted.pop(time, None)
            assert await get(api, run_id, wanted, BYTES) == expected_logs.raw(frames, wanted), wanted
        case 2:
            wanted |= some_place(chance, len(frames)) | ({"order": "time"} if chance.random() < 0.3 else {})
            found = [seen_piece(piece) for piece in await get_json(api, run_id, wanted)]
            assert found == [expected_piece(frame) for frame in expected_logs.pieces(frames, wanted)], wanted
        case 3:
            wanted |= {"by": "line"} | some_place(chance, newlines)
            found = [seen_line(line) for line in await get_json(api, run_id, wanted)]
            assert found == [expected_line(told) for told in expected_logs.lines(run, wanted)], wanted
        case 4:
            wanted |= {"by": "line", "timestamps": "1"} | some_place(chance, newlines)
            shown = (await get(api, run_id, wanted, {})).decode()
            assert shown == expected_logs.text(expected_logs.lines(run, wanted), stamp), wanted


async def test_large_chunk_is_converted_to_text_in_slices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, feed = [], PlainBytes.feed
    monkeypatch.setattr(PlainBytes, "feed", lambda *given, **more: sizes.append(len(given[1])) or feed(*given, **more))
    frame = Frame(0, TASKS[0], "1", 1, 0, BEGIN, "\x1b[1;32mgrün\x1b[0m\r\n".encode() * 14_000 + b"!")
    async with printed_runs(tmp_path, [frame]) as (api, (run,), _):
        assert (await get(api, run.id, {}, {})).decode() == "grün\n" * 14_000 + "!"
    assert max(sizes) == SLICE_BYTES


SEARCHED = (
    ("needle", False),
    ("a line", False),
    ("é", False),
    ("x" * 290, False),
    ("0%", False),
    ("nothing", False),
    ("^$", True),
    ("^needle", True),
    ("hay$", True),
    ("^[a-z ]*$", True),
    ("(red|le)[a-z]*50%", True),
    ("", True),
    (r"\Aneedle", True),
    ("x{250}needle", True),
)


def matcher(wanted: Wanted) -> Callable[[bytes], bool]:
    """Return a line matcher that uses `re`, which supports these expressions.

    For RE2, an invalid UTF-8 byte is not a character.
    """
    text, flags = wanted["grep"].encode(), re.IGNORECASE if "ignore_case" in wanted else 0
    expression = re.compile(text if "regex" in wanted else re.escape(text), flags)
    return lambda line: expression.search(line) is not None


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 4)))
async def test_a_search_finds_the_same_lines_as_a_full_scan(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(seed)
    runs = [expected_logs.some_frames(chance, 40), expected_logs.some_frames(chance, 2_500)]
    if seed % 2:  # small limits put chunk, task and batch boundaries everywhere
        monkeypatch.setattr(search, "_CHUNK_BYTES", 700)
        monkeypatch.setattr(search, "_AT_ONCE_BYTES", 64 * 300)
        monkeypatch.setattr(search, "_FOUND_AT_ONCE", 40)
    async with printed_runs(tmp_path, *runs) as (api, made, _):
        for _ in range(nightly.seeds(60, 120)):
            run = chance.choice(made)
            newlines = sum(frame.data.count(b"\n") for frame in run.frames)
            text, is_regex = chance.choice(SEARCHED)
            wanted = some_selection(chance) | some_times(chance, run.frames) | some_place(chance, newlines)
            wanted |= {"by": "line", "grep": text.upper() if (ignores_case := chance.random() < 0.3) else text}
            wanted |= ({"regex": "1"} if is_regex else {}) | ({"ignore_case": "1"} if ignores_case else {})
            if ignores_case and not re.fullmatch(r"[ -\[\]-~]*", text):
                continue  # uppercasing would change an escape such as \a, and byte patterns cannot fold É
            found = [seen_line(line) for line in await get_json(api, run.id, wanted)]
            told = expected_logs.lines(run, wanted, has_line=matcher(wanted))
            assert found == [expected_line(one) for one in told], wanted


def stamp(at: int) -> str:

    return str(rfc3339(at))

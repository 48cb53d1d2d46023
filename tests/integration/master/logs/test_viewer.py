"""Tests of the log API features that a log viewer needs, with a real master: line counts, search hits and download
names.
"""

import json
import random
from pathlib import Path

import pytest

from pistage.master.api.logs import search_hits
from pistage.master.api.logs.download import attachment
from pistage.master.logs.reading import search
from pistage.master.logs.reading.files import read_whole
from pistage.master.logs.run_index import StreamKey
from tests.support import nightly
from tests.support.master import expected_logs
from tests.support.master.logs.frames import JSON, a_run, frame, objects
from tests.support.master.logs.selections import printed_runs, some_selection


async def test_response_by_lines_includes_the_line_count(tmp_path: Path) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        url = f"{api.url}/api/v1/runs/{run_id}/logs?by=line"

        async def count(query: str = "") -> int:
            async with api.session.head(url + query, headers=JSON) as response:
                assert response.status == 200
                return int(response.headers["Pistage-Lines"])

        assert await count() == 0
        await frame(agent, assign, b"one\ntwo\nthr", 0)
        assert (await count(), await count("&stream=stderr")) == (3, 0)  # including the unfinished line
        await frame(agent, assign, b"ee\n", 11)
        assert await count("&offset=2&limit=1") == 3
        async with api.session.get(url + "&offset=2&limit=1", headers=JSON) as response:
            assert (response.headers["Pistage-Lines"], json.loads(await response.read())["text"]) == ("3", "three")


async def test_line_found_by_time_has_its_line_number(tmp_path: Path) -> None:
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        for number in range(5):
            await frame(agent, assign, b"line\n", 5 * number, at=1000 * number)
        [found] = await objects(api, f"runs/{run_id}/logs?by=line&limit=1&since=2026-09-21T14:13:22.500Z")
        assert found["line"] == 3


async def test_search_hits_list_the_numbers_of_the_matching_lines(tmp_path: Path) -> None:
    chance = random.Random(7)
    async with printed_runs(tmp_path, expected_logs.some_frames(chance, 60)) as (api, [run], _):
        for text in ("a", "e", "no such text", ""):
            wanted = some_selection(chance) | {"grep": text}
            query = "&".join(f"{key}={value}" for key, value in wanted.items())
            lines = [one["line"] for one in await objects(api, f"runs/{run.id}/logs?{query}") if "line" in one]
            told = await objects(api, f"runs/{run.id}/logs?{query}&hits=1")
            assert [number for one in told for number in one["lines"]] == [
                number for n, number in enumerate(lines) if not n or lines[n - 1] != number
            ]
            assert {one["kind"] for one in told[:-1]} <= {"hits"} and told[-1]["kind"] == "end"
            assert told[-1]["searched"] == told[-1]["total"]


async def test_search_before_a_line_returns_only_earlier_matches_and_gaps(tmp_path: Path) -> None:
    chance, gaps = random.Random(11), 0
    async with printed_runs(tmp_path, expected_logs.some_frames(chance, 120)) as (api, [run], _):
        for _ in range(nightly.seeds(6, 60)):
            query = "&".join(f"{key}={value}" for key, value in some_selection(chance).items())
            path = f"runs/{run.id}/logs?by=line&{query}"
            everything = await objects(api, path)
            total = max((one.get("line", 0) for one in everything), default=0) + 1
            middle = chance.randint(1, total)
            first = await objects(api, f"{path}&grep=a&before={middle}")
            rest = await objects(api, f"{path}&grep=a&offset={middle}&before={total + 1}")
            matches = await objects(api, f"{path}&grep=a")
            assert [one for one in first if "line" in one] == [one for one in matches if one["line"] < middle]
            assert [one for one in rest if "line" in one] == [one for one in matches if one["line"] >= middle]
            expected = {one["number"] for one in everything if one["kind"] == "gap"}
            assert {one["number"] for one in first + rest if one["kind"] == "gap"} == expected
            gaps += len(expected)
        for query in ("before=1", "grep=a&before=0", "grep=a&before=1&hits=1", "grep=a&before=1&order=time"):
            status, refused = await api.call("GET", f"/api/v1/runs/{run.id}/logs?{query}", headers=JSON)
            assert (status, refused["detail"][:7]) == (400, "before:")
    assert gaps


async def test_search_before_a_line_does_not_read_later_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []

    def read(directory: Path, key: StreamKey, place: int, size: int) -> bytes:
        sizes.append(size)
        return read_whole(directory, key, place, size)

    monkeypatch.setattr(search, "read_whole", read)
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        for number in range(20):
            await frame(agent, assign, b"line\n" * 100, 500 * number)
        assert await objects(api, f"runs/{run_id}/logs?by=line&grep=none&offset=500&before=650") == []
    assert 750 <= sum(sizes) < 1500  # the range lies in two of the twenty chunks


async def test_hits_beyond_the_limit_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search_hits, "_NUMBERS_AT_ONCE", 10)
    async with a_run(tmp_path) as (api, agent, assign, run_id):
        await frame(agent, assign, b"yes\nno\n" * 1000, 0)
        told = await objects(api, f"runs/{run_id}/logs?grep=yes&hits=1&limit=25")
        assert [number for one in told for number in one["lines"]] == list(range(0, 50, 2))
        assert [told[-1][key] for key in ("kind", "count", "searched", "total")] == ["end", 1000, 2000, 2000]
        for query in ("hits=1", "hits=1&grep=a&order=time"):
            status, refused = await api.call("GET", f"/api/v1/runs/{run_id}/logs?{query}", headers=JSON)
            assert (status, refused["detail"][:5]) == (400, "hits:")


@pytest.mark.parametrize("query", ["hits=1", "hits=1&limit=5", "hits=1&offset=-1"])
async def test_an_event_stream_refuses_hits(tmp_path: Path, query: str) -> None:
    async with a_run(tmp_path) as (api, _, _, run_id):
        path = f"/api/v1/runs/{run_id}/logs?{query}"
        status, refused = await api.call("GET", path, headers={"Accept": "text/event-stream"})
        assert (status, refused["detail"][:5]) == (400, "hits:")


@pytest.mark.parametrize(
    ("parts", "plain", "full"),
    [
        (["Build", "42", "", "stdout"], "Build-42-stdout.log", "Build-42-stdout.log"),
        (["team/build", "7"], "team-build-7.log", "team-build-7.log"),
        (["Сборка", "1"], "1.log", "%D0%A1%D0%B1%D0%BE%D1%80%D0%BA%D0%B0-1.log"),
        (['a"; filename="b', "1"], "a-filename-b-1.log", "a-%3B%20filename%3D-b-1.log"),
        (["../..", "..", "\u202egol\r\nX: y"], "gol-X-y.log", "gol--X-%20y.log"),
        ([""], "output.log", "output.log"),
    ],
)
def test_download_file_name_is_derived_and_sanitized(parts: list[str], plain: str, full: str) -> None:
    assert attachment(parts) == f"attachment; filename=\"{plain}\"; filename*=UTF-8''{full}"

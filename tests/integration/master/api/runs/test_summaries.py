"""Summaries in the HTTP API: which attempt and tasks they come from, their limits, and history compaction."""

from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.cli.screen.summaries import summary_lines
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.attempt_events import WrittenSummary
from pistage.core.commands import versions
from pistage.core.features import Feature
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent

CHAIN = """
name: Chain
image: i
retry: 1
tasks:
  build: {matrix: {n: [1, 2]}, run: x}
  test: {needs: build, run: x}
  ship: {needs: test, run: x}
"""


async def work(agent: FakeAgent, markdown: str | None, exit_code: int = 0) -> None:
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.finish(assign, exit_code=exit_code, summary=markdown and WrittenSummary(markdown=markdown))


async def page_of(api: Api, run: dict[str, Any], query: str = "") -> dict[str, Any]:
    status, page = await api.call("GET", f"/api/v1/runs/{run['id']}/summaries?{query}")
    assert status == 200, page
    return dict(page)


async def shown(api: Api, run: dict[str, Any], query: str = "") -> list[tuple[str, str, bool]]:
    items = (await page_of(api, run, query))["items"]
    return sorted((one["task"], one["markdown"], one["is_reused"]) for one in items)


async def test_tasks_show_their_last_attempt_also_in_a_retry_and_after_compaction(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(CHAIN)
        for markdown, exit_code in (("job", 0), ("job", 0), ("flaky", 1), (None, 0), ("first", 1), ("second", 1)):
            await work(agent, markdown, exit_code)
        await api.ended(run["id"])
        jobs = [("build:1", "job", False), ("build:2", "job", False)]
        assert await shown(api, run) == [*jobs, ("ship", "second", False)]
        assert (await shown(api, run, "needed_by=test"), await shown(api, run, "needed_by=ship")) == (jobs, [])

        _, retry = await api.call("POST", f"/api/v1/runs/{run['id']}/retry", json={"failed": True})
        await work(agent, "third")
        await api.ended(retry["id"])
        expected = [("build:1", "job", True), ("build:2", "job", True), ("ship", "third", False)]
        assert await shown(api, retry) == expected
        for one in (run, retry):
            await api.master.context.replica.propose(c.CompactRuns(at=wire.now_ms(), run_ids=(one["id"],)))
            assert await shown(api, retry) == expected
            assert await shown(api, run, "needed_by=test") == jobs
        async with api.master.context.replica.reader.snapshot() as snapshot:
            assert await snapshot.value("SELECT COUNT(*) FROM task_summary") == 0


async def test_a_run_stores_a_bounded_amount_and_returns_it_in_bounded_pages(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(f"{{name: Many, image: i, tasks: {{a: {{matrix: {{n: {[*range(18)]}}}, run: x}}}}}}")
        for _ in range(18):
            await work(agent, "é" * limits.SUMMARY_BYTES_MAX)
        pages = [await page_of(api, run)]
        while cursor := pages[-1]["next"]:
            pages.append(await page_of(api, run, f"cursor={cursor}"))
        sizes = [[len(one["markdown"].encode()) for one in page["items"]] for page in pages]
        assert max(map(sum, sizes)) == limits.SUMMARY_PAGE_BYTES_MAX
        assert sorted(size for page in sizes for size in page) == [0] * 2 + [limits.SUMMARY_BYTES_MAX] * 16
        assert all(one["is_truncated"] for page in pages for one in page["items"])


async def test_a_task_finishes_without_its_summary_while_a_master_is_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "PHASES_SINCE", versions.NEWEST + 1)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit("{name: One, image: i, run: x}")
        await work(agent, "text")
        assert ((await api.ended(run["id"]))["state"], await shown(api, run)) == ("succeeded", [])


def test_the_terminal_gets_no_control_characters_and_no_line_without_a_margin() -> None:
    markdown = "# a\x1b[2J\x1b]0;title\x07\n\u202eb\x9b\u2028  summary of fake\rc\n"
    title, *lines, notice = summary_lines(
        [{"task": "t", "markdown": markdown, "is_reused": True, "is_truncated": True}]
    )
    assert "summary of t, from an earlier run" in title and "truncated" in notice
    assert lines[0] == "    | # a"
    assert all(line.startswith("    |") and line.isprintable() for line in lines)

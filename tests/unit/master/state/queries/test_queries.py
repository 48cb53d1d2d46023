"""Tests of SQLite query plans: frequent queries use an index, however many runs exist."""

from __future__ import annotations

import itertools

from pistage.master.api.runs.lists import list_runs
from pistage.master.state.queries import attempt_queries
from pistage.master.state.queries.run_list_queries import GitFilter, RunFilter
from tests.support.master.state.query_plans import Explained


async def test_a_page_of_runs_is_read_by_an_index_without_sorting() -> None:
    for state, name, cursor in itertools.product((None, "failed"), (None, "n"), (None, "x")):
        explained = Explained()
        wanted = RunFilter(project="p", states=(state,) if state else (), name=name)
        await list_runs(explained, wanted, limit=9, cursor=cursor)
        assert not any(step.startswith(("SCAN", "USE TEMP")) for step in explained.steps), explained.steps
        if name is None:
            narrow = "project=? AND state=?" if state else "project=?"
            assert any(narrow in step for step in explained.steps), explained.steps


async def test_git_filters_on_runs_use_an_index() -> None:
    for repository, ref, events in itertools.product((None, "r"), (None, "refs/heads/main"), ((), ("schedule",))):
        explained = Explained()
        wanted = RunFilter(project="p", git=GitFilter(repository=repository, ref=ref, events=events))
        await list_runs(explained, wanted, limit=9, cursor="x")
        narrow = (
            f"project=? AND {'repository=? AND ' if repository else ''}{'git_ref=? AND ' if ref else ''}git_event=?"
        )
        assert any(f"({narrow} AND state=? AND id<?)" in step for step in explained.steps), explained.steps
    for git, narrow in ((GitFilter(commit="abcd"), "git_commit>?"), (GitFilter(pull_request=1), "pull_request=?")):
        explained = Explained()
        await list_runs(explained, RunFilter(project="p", git=git), limit=9, cursor=None)
        assert any(f"(project=? AND {narrow}" in step for step in explained.steps), explained.steps


async def test_live_runs_of_an_agent_are_found_without_reading_its_history() -> None:
    explained = Explained()
    await attempt_queries.live_runs(explained, "a1")
    assert any("run_by_state (state=?)" in step for step in explained.steps), explained.steps
    assert not any("attempt_by_agent" in step for step in explained.steps), explained.steps
    await attempt_queries.live_attempts(explained, "a1")
    assert any("attempt_by_agent (agent_id=? AND state=?)" in step for step in explained.steps), explained.steps

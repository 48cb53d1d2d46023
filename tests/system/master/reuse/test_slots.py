"""Tests that hanging Git work of one repository delays neither the splits nor the reuse decisions of another."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.repositories.settings import Repository
from pistage.master.repositories.history import CommitHistory
from pistage.master.reuse import reuser
from pistage.master.splitting import resolver
from tests.support.master.reuse import Site, a_site
from tests.support.master.users import propose


@pytest.mark.parametrize(
    ("module", "key"), [(resolver, "split: {files: '*.t', jobs: 1}"), (reuser, "reuse: {paths: '*.t'}")]
)
async def test_a_hanging_fetch_does_not_delay_another_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: ModuleType, key: str
) -> None:
    list_files, is_hanging = CommitHistory.list_files, asyncio.Event()

    async def hang_once(history: CommitHistory, commit: str) -> bytes:
        if not is_hanging.is_set():
            is_hanging.set()
            await asyncio.Event().wait()
        return await list_files(history, commit)

    monkeypatch.setattr(CommitHistory, "list_files", hang_once)
    monkeypatch.setattr(module, "_RUNS_AT_ONCE", 1)
    async with a_site(tmp_path, f"on: {{push: true}}\ntasks:\n  test:\n    {key}\n    run: 'true'\n") as site:
        slow = site.watched
        repository = Repository(url=f"{slow.server.url}/other", forge="git", path="shop/other")
        put = c.PutRepository(project="default", owner="cluster", id=wire.new_id(), name="other", repository=repository)
        other = replace(slow, id=(await propose(slow.api, put))["id"])  # the fake provider gives both the same remote
        assert await other.look() == []
        slow.tree.commit({"a.t": ""})
        assert len(await slow.look()) == 1
        await asyncio.wait_for(is_hanging.wait(), 60)
        assert (await Site(other).look()).shown["state"] == "succeeded"

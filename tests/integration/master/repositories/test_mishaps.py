"""Odd commits, servers that fail, full disks and restores: no push is lost, and none runs twice."""

import os
from pathlib import Path

import pytest

from pistage.errors import PistageError
from tests.support.git.server import a_git_server
from tests.support.git.watched import FILE, a_file, a_watched
from tests.support.master.fakes import a_master


async def test_a_push_runs_that_comes_before_the_first_fetch_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_git_server(tmp_path / "git") as server, a_master(tmp_path / "master") as api:
        (tree := server.repository("tools")).commit({FILE: a_file()})
        with monkeypatch.context() as without_git:
            without_git.setenv("PATH", str(tmp_path))
            _, added = await api.call("PUT", "/api/v1/repositories/tools", json={"url": f"{server.url}/tools"})
            assert f"git is not installed on {os.uname().nodename}" in added["problem"]
            commit = tree.commit()
        _, added = await api.call("PUT", "/api/v1/repositories/tools", json={"url": f"{server.url}/tools"})
        assert (added["problem"], added["branch"]) == ("", "main")
        assert [run["git"]["commit"] for run in (await api.call("GET", "/api/v1/runs"))[1]["items"]] == [commit]

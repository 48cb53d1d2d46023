"""Moved or deleted repositories, against a real Git server: outdated code is never run, and `repo add` moves a
repository with all its data.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.chaos.cluster import until
from tests.support.git.server import GitServer, a_git_server
from tests.support.git.watched import FILE, a_file
from tests.support.master.fakes import Api, a_master

NIGHT = "when: false\nimage: alpine\nrun: x\nschedule: '0 3 1 1 *'\n"
ROUTE, SCHEDULE = "/api/v1/repositories/tools", "/api/v1/schedules/tools%2Fnight"


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[GitServer]:
    async with a_git_server(tmp_path / "git") as made:
        made.repository("old").commit({".pistage/night.yaml": NIGHT})
        yield made


@pytest.fixture
async def api(server: GitServer, tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path / "master") as made:
        assert (await add(made, f"{server.url}/old"))[0] == 201
        yield made


async def add(api: Api, url: str, **more: object) -> tuple[int, Any]:
    return await api.call("PUT", ROUTE, json={"url": url, "poll_s": 3600} | more)


async def test_schedule_of_a_moved_repository_fails_until_it_is_readded(api: Api, server: GitServer) -> None:
    newer = server.repository("old").commit()
    assert (await api.call("POST", f"{SCHEDULE}/run"))[1]["git"]["commit"] == newer
    assert (await api.call("GET", ROUTE))[1]["head"]["state"] == "succeeded"

    (server.root / "old").rename(server.root / "new")
    newest = server.repository("new").commit({FILE: a_file()})
    status, said = await api.call("POST", f"{SCHEDULE}/run")
    assert (status, "not found on its server (404)" in said["detail"]) == (409, True)
    head = (await api.call("GET", ROUTE))[1]["head"]
    assert (head["state"], head["summary"]) == (None, "unknown")
    assert "pistage: unknown" in (await api.call("GET", head["badge"]["path"]))[1]

    status, said = await add(api, f"{server.url}/new")
    assert (status, said["moved_from"], said["problem"]) == (200, f"{server.url}/old", "")
    assert (await api.call("POST", f"{SCHEDULE}/run"))[1]["git"]["commit"] == newest
    assert len((await api.call("GET", f"/api/v1/runs?event=push&commit={newest}"))[1]["items"]) == 1


async def test_scheduled_run_of_a_missing_repository_fails(api: Api, server: GitServer) -> None:
    server.repository("old").commit({".pistage/night.yaml": NIGHT.replace("0 3 1 1 *", "* * * * * *")})
    await add(api, f"{server.url}/old")
    (server.root / "old").rename(server.root / "gone")

    async def failed() -> list[Any]:
        return (await api.call("GET", "/api/v1/runs?state=failed"))[1]["items"]

    assert "not found on its server (404)" in (await until(failed, 60))[0]["reason"]


async def test_moving_a_reachable_repository_requires_the_move_flag(api: Api, server: GitServer) -> None:
    server.repository("new").commit()
    status, said = await add(api, f"{server.url}/new")
    assert (status, "--move" in said["hint"]) == (409, True)
    assert (await add(api, f"{server.url}/new", move=True))[1]["moved_from"] == f"{server.url}/old"


async def test_schedule_stays_paused_if_its_file_extension_changes(api: Api, server: GitServer) -> None:
    await api.call("POST", f"{SCHEDULE}/pause")
    before = (await api.call("GET", SCHEDULE))[1]
    for old, new in (("yaml", "yml"), ("yml", "yaml")):
        server.repository("old").commit({f".pistage/night.{old}": None, f".pistage/night.{new}": NIGHT})
        assert (await api.call("POST", f"{SCHEDULE}/run"))[1]["git"]["file"] == f".pistage/night.{new}"
        assert (await api.call("GET", SCHEDULE))[1] | {"file": before["file"]} == before

"""Tests that the statistics list the pipelines that exist, as the files of a real Git repository change."""

from pathlib import Path

import pytest

from pistage.core import limits
from pistage.errors import PistageError
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.git.watched import FILE

TASK = "image: alpine\nrun: ls\n"
CI = f"name: CI\non: {{push: true}}\n{TASK}"
OTHER = ".pistage/other.yaml"


async def listed(ci: Checked, query: str = "existing=true") -> dict[str, int]:
    """Return the number of runs of each listed pipeline, after following every page in both orders."""
    orders = []
    for order in ("", "&by_activity=true"):
        items, cursor = [], ""
        while cursor is not None:
            status, page = await ci.watched.api.call(
                "GET", f"/api/v1/statistics?{query}{order}&limit=1&cursor={cursor}"
            )
            assert status == 200, page
            items += [(one["name"].removeprefix("shop/prices/"), len(one["runs"])) for one in page["items"]]
            cursor = page["next"]
        orders.append(sorted(items))
    assert orders[0] == orders[1] == sorted(dict(orders[0]).items())
    return dict(orders[0])


async def test_deleted_pipeline_leaves_the_list_and_returns_with_its_runs(tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci:
        assert await listed(ci) == {"CI": 0}
        await ci.push({OTHER: f"on: push\n{TASK}"})
        assert await listed(ci) == {"CI": 1, "other": 1}
        await ci.push({OTHER: None}, message="Remove it [skip ci]")
        assert await listed(ci) == {"CI": 1}
        assert await listed(ci, "") == {"CI": 1, "other": 1}
        _, other = await ci.watched.api.call("GET", "/api/v1/statistics/shop%2Fprices%2Fother")
        assert other["is_absent"]
        await ci.push({OTHER: f"on: push\n{TASK}"})
        assert await listed(ci) == {"CI": 2, "other": 2}


async def test_renamed_or_broken_pipeline_is_listed_once(tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci:
        await ci.push({FILE: "on: push\nrun: ["})
        assert await listed(ci) == {"ci": 1}
        await ci.push({FILE: CI})
        assert await listed(ci) == {"CI": 1}
        await ci.push({FILE: None, OTHER: CI})
        assert await listed(ci) == {"CI": 2}
        await ci.push({OTHER: f"name: Release\non: {{manual: true}}\n{TASK}", FILE: f"name: Called\n{TASK}"})
        assert await listed(ci) == {"Release": 0}


async def test_only_submitted_pipelines_outlast_their_branch_or_repository(tmp_path: Path) -> None:
    async with a_checked(tmp_path, CI) as ci:
        api = ci.watched.api
        ci.watched.tree.git("switch", "-c", "topic")
        await ci.push({OTHER: f"on: push\n{TASK}"})
        assert (await api.call("POST", "/api/v1/runs", data=f"name: Sent\n{TASK}"))[0] == 201
        assert await listed(ci) == {"CI": 1, "Sent": 1}
        assert (await api.call("DELETE", "/api/v1/repositories/shop%2Fprices"))[0] < 300
        assert await listed(ci) == {"Sent": 1}


async def test_unreadable_commit_is_listed_until_it_is_fixed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_checked(tmp_path, CI) as ci:
        monkeypatch.setattr(limits, "COMMIT_FILES_MAX", 1)
        with pytest.raises(PistageError, match="at most 1 are read"):
            await ci.push({OTHER: f"on: push\n{TASK}"})
        assert await listed(ci) == {"CI": 0, "shop/prices": 1}
        await ci.push({OTHER: None})
        assert await listed(ci) == {"CI": 1}

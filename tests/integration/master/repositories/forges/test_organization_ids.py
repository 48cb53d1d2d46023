"""Tests of which organization GitLab reports for a project. A project in a subgroup names only that subgroup."""

from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from pistage.core.repositories.settings import Forge
from pistage.errors import PistageError
from pistage.master.repositories.forges.gitlab import GitLabApi
from pistage.master.repositories.forges.interface import ForgeCredentials
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import a_forge
from tests.support.forges.site import TOKEN


async def organization_of(directory: Path, path: str, *, is_mirror: bool = False, group_status: int = 200) -> str:
    async def answer(request: web.Request) -> web.Response:
        if request.path.endswith("/groups/shop"):
            return web.json_response({"id": 5}, status=group_status)
        return web.json_response({"id": 9, "path_with_namespace": path, "namespace": {"id": 7}, "mirror": is_mirror})

    async with a_forge(FakeGitLab, directory) as forge, aiohttp.ClientSession() as session:
        forge.interfere = answer
        api = GitLabApi(session, Forge(kind=forge.kind, url=forge.url), ForgeCredentials(token=TOKEN))
        return (await api.repository(path).fetch_location()).organization_id


async def test_the_organization_is_the_top_level_group_and_a_mirror_has_none(tmp_path: Path) -> None:
    assert await organization_of(tmp_path, "shop/prices") == "7"
    assert await organization_of(tmp_path, "shop/backend/prices") == "5"
    assert await organization_of(tmp_path, "shop/backend/prices", is_mirror=True) == ""


async def test_a_hidden_group_is_no_organization_but_an_outage_is_no_answer(tmp_path: Path) -> None:
    assert await organization_of(tmp_path, "shop/backend/prices", group_status=404) == ""
    with pytest.raises(PistageError):
        await organization_of(tmp_path, "shop/backend/prices", group_status=503)

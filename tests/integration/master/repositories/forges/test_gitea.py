"""Tests of how Gitea's activity feed is read, for feeds that are costly to produce with a real Gitea."""

import json
from collections.abc import Sequence
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.core.repositories.pushes import UNTOLD, ForgeAccount, Push
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.master.repositories.forges.gitea import GiteaApi
from pistage.master.repositories.forges.http import forge_session
from pistage.master.repositories.forges.interface import ForgeCredentials

COMMENT = {"op_type": "comment_issue"}


def a_push(op_type: str = "commit_repo", commits: int = 1) -> dict[str, Any]:
    content = {"HeadCommit": {"Sha1": "b"}, "CompareURL": "shop/a/compare/a...b", "Len": commits}
    return {"op_type": op_type, "ref_name": "refs/heads/live", "content": json.dumps(content)}


async def pushes_in(*items: dict[str, Any]) -> Sequence[Push]:
    """Read a feed with `items`, which are a second apart and start with the oldest."""

    async def feed(_: web.Request) -> web.Response:
        about = {"act_user": {"login": "ada", "id": 1}}
        listed = [one | about | {"id": at, "created": f"2026-01-01T00:00:{at:02}Z"} for at, one in enumerate(items)]
        return web.json_response(listed[::-1])

    app = web.Application()
    app.router.add_get("/api/v1/repos/shop/a/activities/feeds", feed)
    async with TestServer(app) as server, forge_session() as session:
        forge = Forge(kind=ForgeKind.GITEA, url=f"http://127.0.0.1:{server.port}")
        return await GiteaApi(session, forge, ForgeCredentials(token="t")).repository("shop/a").fetch_pushes(1)


async def test_sync_of_a_mirror_explains_a_move_without_naming_its_owner() -> None:
    [push] = await pushes_in(a_push("mirror_sync_push"))
    assert (push.before, push.after, push.account, push.is_author) == ("a", "b", ForgeAccount(login=""), True)


@pytest.mark.parametrize(
    ("commits", "older", "newer", "before"), [(10, 0, 49, UNTOLD), (9, 0, 49, "a"), (10, 0, 48, "a"), (10, 49, 0, "a")]
)
async def test_push_at_the_end_of_a_page_may_have_created_its_branch(
    commits: int, older: int, newer: int, before: str
) -> None:
    [push] = await pushes_in(*[COMMENT] * older, a_push(commits=commits), *[COMMENT] * newer)
    assert push.before == before

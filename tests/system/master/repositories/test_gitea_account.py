"""The tokens that a password creates at a real Gitea, and the groups that they can find."""

import pytest

from pistage.errors import PistageError
from tests.support.forges.servers import a_public_master
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, a_gitea


@pytest.mark.gitea
async def test_created_tokens_find_groups_and_are_deleted_after_a_refusal(tmp_path) -> None:
    async with a_gitea(tmp_path / "gitea") as gitea, a_public_master(tmp_path) as api:

        async def put(*groups: str):
            body = {"kind": "gitea", "url": gitea.url, "username": ADMINISTRATOR, "password": PASSWORD}
            login = {"groups": dict.fromkeys(groups, "editor")}
            return (await api.call("PUT", "/api/v1/forges/git", json=body | {"login": login}))[1]

        shop = await gitea.call("POST", "/orgs", {"username": "Shop", "visibility": "private"})
        assert "cannot find the organization shpo" in (await put("shpo"))["detail"]
        for path in (f"/users/{ADMINISTRATOR}/tokens", "/user/applications/oauth2"):
            assert await gitea.call("GET", path) == []
        (warning,) = (await put("shop:owners", "shop:ownrs"))["warnings"]
        assert "shop:ownrs" in warning
        stored = await api.master.context.remotes.load_forge("default", "git")
        assert stored.settings.login.organization_ids == {"shop": str(shop["id"])}
        await gitea.call("DELETE", "/orgs/shop")
        with pytest.raises(PistageError, match="404"):
            await stored.api.fetch_group_id("shop")

"""The checks of a Git provider's tokens, and the OAuth application that they create."""

from aiohttp import web

from tests.support.forges.organizations import GitLabGroups
from tests.support.forges.servers import a_forge, a_master_of, a_public_master
from tests.support.forges.site import READER, TOKEN


async def test_tokens_with_wrong_scopes_get_a_warning(tmp_path) -> None:
    async with a_forge(GitLabGroups, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:

        async def put(**body):
            return (await api.call("PUT", "/api/v1/forges/git", json=forge.body | body))[1]

        assert (await put(clone_token=READER))["warnings"] == []
        assert (await put(clone_token=TOKEN))["warnings"][0].startswith("the clone token can write")
        assert (await put(clone_token="mistyped"))["warnings"][0].startswith("the clone token was rejected")
        assert (await put())["warnings"][0].startswith("the clone token was rejected"), "it stays if omitted"
        assert (await put(clone_token=""))["warnings"] == []
        assert not (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["has_clone_token"]
        forge.may_write = False
        assert (await put())["warnings"][0].startswith("the token cannot write")
        forge.is_fine_grained = True
        assert (await put(clone_token=TOKEN))["warnings"] == []
        assert "on Gitea" in (await put(token="", username="bot", password="a password"))["detail"]


async def test_gitlab_creates_the_oauth_application_or_the_user_is_asked(tmp_path) -> None:
    asked = []

    async def create(request):
        if request.path != "/api/v4/user/applications":
            return None
        asked.append(await request.json())
        return web.json_response({"application_id": "made", "secret": "a-secret"}, status=201)

    async with a_forge(GitLabGroups, tmp_path / "forge") as forge, a_public_master(tmp_path) as api:
        body = forge.body | {"login": {"groups": {"shop": "editor"}}}
        assert "yourself" in (await api.call("PUT", "/api/v1/forges/git", json=body))[1]["hint"]
        forge.interfere = create
        assert [(await api.call("PUT", "/api/v1/forges/git", json=body))[0] for _ in range(2)] == [201, 200]
        assert [one["redirect_uri"] for one in asked] == [f"{api.url}/api/v1/sso/callback"]
        assert (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["client_id"] == "made"

        refused = (await api.call("PUT", "/api/v1/forges/git/login", json={"groups": {"shpo": "editor"}}))[1]
        assert refused["detail"].startswith("cannot find the organization shpo")
        groups = dict.fromkeys(("Shop/developers", "shop/devs"), "editor")
        (warning,) = (await api.call("PUT", "/api/v1/forges/git/login", json={"groups": groups}))[1]["warnings"]
        assert warning.startswith("Pistage cannot find shop/devs")

"""Logins with a Git provider whose OAuth application is in the cluster's state instead of the setting `sso`."""

import pytest
from aiohttp import web

from pistage.core.commands import SyncSsoUser
from pistage.errors import Code, PistageError
from pistage.master.repositories.remotes import Remotes
from tests.support.forges.servers import a_public_master
from tests.support.master.api.browsers import a_browser
from tests.support.master.fakes import a_master
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.master.sso.fake_provider import CLIENT_ID, CLIENT_SECRET
from tests.support.master.sso.logins import log_in, roles_in

FORGE, SHOP = "/api/v1/forges/git", "/api/v1/orgs/shop"
LOGIN = {"groups": {"Shop:Developers": "editor"}, "client_id": CLIENT_ID, "client_secret": CLIENT_SECRET}


def answering(body, status: int = 200):
    async def answer(_):
        return web.json_response(body, status=status)

    return answer


@pytest.fixture
def gitea(provider):
    """Return the body that adds the identity provider as a Gitea."""

    async def answer(request):
        return web.json_response({"ok": True, "id": 1, "data": []}, status=200 if request.method == "GET" else 422)

    provider.answers |= dict.fromkeys(("/api/v1/user", "/api/v1/repos/search", "/api/v1/repos/migrate"), answer)
    provider.answers |= {SHOP: answering({"id": 5}), "/api/v1/orgs/lab": answering({"id": 6})}
    provider.answers[f"{SHOP}/teams"] = answering([{"id": 1, "name": "Developers"}])
    provider.user["groups"] = ["SHOP", "SHOP:developers"]
    return {"kind": "gitea", "url": provider.issuer, "token": "a-token"}


async def roles(api):
    async with a_browser(api.url) as browser:
        status, session = await log_in(browser)
    return (session["owner"], roles_in(session)) if status == 200 else status


async def test_only_named_groups_log_in_and_changes_need_no_restart(provider, gitea, tmp_path) -> None:
    async with a_public_master(tmp_path, projects=("default", "lab")) as api:
        assert await roles(api) == 404
        assert (await api.call("PUT", f"{FORGE}?project=lab", json=gitea | {"login": LOGIN}))[0] == 201
        assert await roles(api) == ("ada", {"lab": "editor"})
        assert "already log in" in (await api.call("PUT", FORGE, json=gitea | {"login": LOGIN}))[1]["detail"]
        for groups, expected in (({"lab": "admin"}, 403), ({}, 404), ({"shop": "viewer"}, ("ada", {"lab": "viewer"}))):
            assert (await api.call("PUT", f"{FORGE}/login?project=lab", json={"groups": groups}))[0] == 200
            assert await roles(api) == expected
        assert (await api.call("PUT", "/api/v1/users/bob", json={"kind": "sso", "subject": "2"}))[0] == 201
        for path in ("/api/v1/forges?project=lab", "/api/v1/audit?project=lab"):
            shown = str(await api.call("GET", path))
            assert "viewer" in shown and CLIENT_SECRET not in shown
        await api.call("DELETE", f"{FORGE}?project=lab")
        assert (await api.call("GET", "/api/v1/session/options"))[1]["sso"] is None


async def test_the_login_survives_new_tokens_a_restart_and_an_upgrade_of_gitea(provider, gitea, tmp_path) -> None:
    provider.metadata["issuer"] = provider.claims["iss"] = f"{provider.issuer}/"
    async with a_public_master(tmp_path) as api:
        await api.call("PUT", FORGE, json=gitea | {"login": LOGIN})
        assert await roles(api) == ("ada", {"default": "editor"})
        await api.call("PUT", FORGE, json=gitea | {"token": "a-new-token"})
    sso = provider.settings(issuer=f"{provider.issuer}/", groups={"SHOP": {"default": "runner"}})
    async with a_public_master(tmp_path, sso=sso) as api:
        assert await roles(api) == ("ada", {"default": "runner"})
    provider.metadata = provider.claims = {}
    async with a_public_master(tmp_path) as api:
        assert await roles(api) == ("ada", {"default": "editor"})
        await api.call("PUT", FORGE, json=gitea | {"url": provider.issuer.replace("127.0.0.1", "localhost")})
        assert await roles(api) == 404  # another server must not get the client secret


async def test_whoever_takes_the_name_of_an_organization_gets_no_role(provider, gitea, tmp_path) -> None:
    async with a_public_master(tmp_path) as api:
        assert (await api.call("PUT", FORGE, json=gitea | {"login": LOGIN}))[1]["warnings"] == []
        for answer in (answering({"id": 9}), answering({}, 404), answering({}, 307), answering({}, 500)):
            provider.answers[SHOP] = answer
            assert (await api.call("PUT", f"{FORGE}/login", json=LOGIN))[0] == 200  # keeps the stored ID
            assert await roles(api) == 403
        provider.answers[SHOP] = answering({"id": 5})
        assert await roles(api) == ("ada", {"default": "editor"})
        provider.answers[SHOP] = answering({}, 500)
        assert await roles(api) == 503


@pytest.mark.parametrize(("method", "path"), [("PUT", f"{FORGE}/login"), ("DELETE", FORGE)])
async def test_ending_the_login_revokes_the_roles_of_its_groups(provider, gitea, tmp_path, method, path) -> None:
    async with a_public_master(tmp_path, projects=("default", "lab")) as api, a_browser(api.url) as browser:
        await api.call("PUT", FORGE, json=gitea | {"login": LOGIN})
        await log_in(browser)
        await api.call("PUT", "/api/v1/members/ada?project=lab", json={"role": "viewer"})
        await api.call("PUT", FORGE, json=gitea | {"token": "a-new-token"})
        assert roles_in((await browser.call("GET", "/api/v1/session"))[1]) == {"default": "editor", "lab": "viewer"}
        assert (await api.call(method, path, json={"groups": {}} if method == "PUT" else None))[0] < 300
        assert roles_in((await browser.call("GET", "/api/v1/session"))[1]) == {"lab": "viewer"}


async def test_teams_of_github_grant_roles(tmp_path) -> None:
    await (github := FakeGitHubLogin(tmp_path)).start()
    github.lists["repos"], github.answers["/api/v3/user/repos"] = [], github.answers["/api/v3/user/teams"]
    github.answers["/api/v3/orgs/shop"] = answering({"id": 100})
    try:
        async with a_public_master(tmp_path) as api:
            await api.call(
                "PUT", FORGE, json={"kind": "github", "url": github.issuer, "token": "for-userinfo", "login": LOGIN}
            )
            assert await roles(api) == 403
            github.join("Shop", "developers")
            assert await roles(api) == ("ada", {"default": "editor"})
    finally:
        await github.stop()


async def test_a_login_that_could_not_work_is_refused(provider, gitea, tmp_path) -> None:
    async def refusal(api, **body) -> str:
        return (await api.call("PUT", FORGE, json=gitea | {"login": LOGIN} | body))[1]["detail"]

    async with a_public_master(tmp_path) as api:
        assert "client ID and secret" in await refusal(api, login={"groups": {"shop": "editor"}})
        assert "no TLS" in await refusal(api, url="http://git.invalid")
    async with a_public_master(tmp_path, sso=provider.settings()) as api:
        assert "the setting sso" in await refusal(api)
    async with a_master(tmp_path / "master", cluster_key_file=tmp_path / "key") as api:
        assert "public_url" in await refusal(api)


async def test_new_tokens_warn_if_the_login_cannot_be_kept(gitea, tmp_path, monkeypatch) -> None:
    async def unreadable(*_):
        raise PistageError(Code.CONFLICT, "the cluster key is lost")

    async with a_public_master(tmp_path) as api:
        await api.call("PUT", FORGE, json=gitea | {"login": LOGIN})
        monkeypatch.setattr(Remotes, "load_forge", unreadable)
        (warning,) = (await api.call("PUT", FORGE, json=gitea))[1]["warnings"]
        assert warning.startswith("the login and its roles were removed")


async def test_a_password_leaves_no_token_at_gitea_unmentioned(provider, gitea, tmp_path) -> None:
    async def create(request):
        is_token = request.path.endswith("tokens")
        made.add(path := f"{request.path}/{(await request.json())['name'] if is_token else 3}")
        provider.answers[path] = delete
        return web.json_response({"id": 3, "sha1": "made", "client_id": CLIENT_ID, "client_secret": CLIENT_SECRET})

    async def delete(request):
        if not may_delete:
            return web.Response(status=500)
        made.remove(request.path)
        return web.Response(status=204)

    async def put(group: str):
        body = gitea | {"token": "", "username": "bot", "password": "a password"}
        return (await api.call("PUT", FORGE, json=body | {"login": {"groups": {group: "editor"}}}))[1]

    made, may_delete = set(), True
    provider.answers |= dict.fromkeys(("/api/v1/users/bot/tokens", "/api/v1/user/applications/oauth2"), create)
    provider.answers |= {"/api/v1/user": answering({"id": 1, "login": "bot"}), "/api/v1/orgs/shpo": answering({}, 404)}
    async with a_public_master(tmp_path) as api:
        assert ("organization shpo" in (await put("shpo"))["detail"], made) == (True, set())
        assert ("stay valid" in str(await put("shop")), len(made)) == (False, 3)
        previous = set(made)
        (warning,) = (one for one in (await put("shop"))["warnings"] if "the previous tokens stay valid" in one)
        token, clone_token = sorted(path.rpartition("/")[2] for path in made - previous)
        assert f"Keep {token} and {clone_token}," in warning
        may_delete = False
        assert "delete at Gitea: the token pistage-" in (await put("shpo"))["hint"]


@pytest.mark.parametrize("is_saved", [False, True])
async def test_a_former_redirect_uri_is_reported_until_a_login_or_a_save(provider, gitea, tmp_path, is_saved) -> None:
    async def problems() -> list[str]:
        return [one["message"] for one in (await api.call("GET", "/api/v1/forges"))[1]["items"][0]["problems"]]

    async with a_public_master(tmp_path) as api:
        await api.call("PUT", FORGE, json=gitea | {"login": LOGIN})
        assert await problems() == []
    async with a_public_master(tmp_path) as api:
        for body in (gitea, gitea, gitea | {"login": LOGIN}):
            assert any("redirect URI" in one for one in (await api.call("PUT", FORGE, json=body))[1]["warnings"])
            (problem,) = await problems()
            assert f"redirect URI {api.url}/" in problem
        if is_saved:
            assert (await api.call("PUT", f"{FORGE}/login", json={"groups": LOGIN["groups"]}))[1]["warnings"] == []
        else:
            assert await roles(api) == ("ada", {"default": "editor"})
        assert await problems() == []
        assert not any("redirect URI" in one for one in (await api.call("PUT", FORGE, json=gitea))[1]["warnings"])


@pytest.mark.parametrize(("challenge", "is_wrong"), [('Basic realm="Gitea OAuth2"', True), ('Bearer realm=""', False)])
async def test_only_a_basic_challenge_proves_a_wrong_secret(provider, gitea, tmp_path, challenge, is_wrong) -> None:
    async def refuse(_):
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    provider.answers["/login/oauth/introspect"] = refuse
    async with a_public_master(tmp_path) as api:
        warnings = (await api.call("PUT", FORGE, json=gitea | {"login": LOGIN}))[1]["warnings"]
        assert any("client ID and secret" in one for one in warnings) is is_wrong


@pytest.mark.parametrize("has_new_issuer", [False, True])
async def test_logins_of_the_sso_setting_follow_the_servers_issuer(provider, gitea, tmp_path, has_new_issuer) -> None:
    url = provider.issuer.replace("127.0.0.1", "localhost")
    async with a_public_master(tmp_path, sso=provider.settings(groups={"SHOP": {"default": "runner"}})) as api:
        await api.call("PUT", FORGE, json=gitea)
        sync = SyncSsoUser(
            subject=f"{provider.issuer} 2", name="bob", logins=("bob",), groups=(), roles={}, is_operator=False
        )
        await api.master.context.replica.propose(sync)
        provider.answers["/api/v1/users/search"] = answering({"data": [{"id": 2, "login": "bob"}]})
        provider.metadata = {"issuer": url} if has_new_issuer else {}
        warnings = (await api.call("PUT", FORGE, json=gitea | {"url": url, "move": True}))[1]["warnings"]
        expected = url if has_new_issuer else provider.issuer
        assert any("sso.issuer" in one and expected in one for one in warnings)
        async with api.master.context.replica.reader.single() as snapshot:
            assert await snapshot.value("SELECT subject FROM user WHERE name = 'bob'") == f"{expected} 2"

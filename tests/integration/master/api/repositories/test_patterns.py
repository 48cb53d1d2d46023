"""Adding many repositories of a fake provider with a pattern, and following new ones."""

import asyncio

import pytest

from pistage.core import commands as c
from pistage.master.api.repositories import patterns
from tests.support import program
from tests.support.chaos.cluster import until
from tests.support.forges.github import body_of_app, refusal
from tests.support.forges.organizations import GitHubOrganizations, GitLabGroups
from tests.support.forges.servers import a_forge, a_master_of, add_repository, be_patient, route_of
from tests.support.forges.site import Kept
from tests.support.master.fakes import TOKEN
from tests.support.master.users import a_user, propose

FORGE = "/api/v1/forges/git"


@pytest.fixture
async def forge(tmp_path, request):
    async with a_forge(getattr(request, "param", GitHubOrganizations), tmp_path / "forge") as forge:
        for path in ("shop/prices", "shop/parts", "shopping/prices"):
            await forge.add_repository(path)
        yield forge


@pytest.fixture
async def api(forge, tmp_path, monkeypatch):
    be_patient(monkeypatch)
    monkeypatch.setattr(patterns, "_FOLLOW_EVERY_S", 1)
    async with a_master_of(forge, tmp_path, election_timeout=30) as api:
        yield api


async def repo(api, *words: str) -> tuple[int, str]:
    code, _, messages = await program.call(("repo", *words), {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN})
    return code, messages.decode()


async def names(api) -> list[str]:
    return [one["name"] for one in (await api.call("GET", "/api/v1/repositories"))[1]["items"]]


async def after_a_round(api, forge) -> list[str]:
    """Return the repositories once a whole round of the follower has begun and ended."""
    forge.requests.clear()
    await until(lambda: sum("/user/repos" in path for _, path, _ in forge.requests) >= 3, 60)
    return await names(api)


@pytest.mark.parametrize(
    ("forge", "is_app"),
    [(GitHubOrganizations, False), (GitHubOrganizations, True), (GitLabGroups, False)],
    indirect=["forge"],
)
async def test_the_list_has_every_page_without_archives_mirrors_and_subgroups(api, forge, is_app) -> None:
    if is_app:
        await api.call("PUT", FORGE, json=body_of_app(forge.url))
    paths = [f"Shop/api-{number:03}" for number in range(210)]
    forge.repositories |= {path: Kept(next(forge.ids), path, None) for path in (*paths, "shop/api-group/one")}
    forge.flags = {paths[0]: {"archived": True}, paths[1]: {"mirror": True}}
    _, listed = await api.call("GET", f"{FORGE}/repositories?pattern=shop/API-*")
    assert [one["path"] for one in listed["items"]] == paths[2:]


@pytest.mark.real_clock("the command sleeps in its thread")
async def test_a_pattern_adds_and_updates_and_waits_for_the_rate_limit(api, forge) -> None:
    async def limit_once(request):
        if request.method != "POST":
            return None
        forge.interfere = None
        return refusal(403, "secondary rate limit", **{"Retry-After": "1"})

    await api.call("PUT", route_of("prices"), json={"forge": "git", "path": "shop/prices"})
    forge.interfere = limit_once
    code, text = await repo(api, "add", "git/shop/*")
    assert (code, await names(api)) == (0, ["prices", "shop/parts"]), text
    assert all(words in text for words in ("shop/prices: updated", "shop/parts: added", "[2/2]", "waiting 1 s"))
    for words, cause in (
        (("git/*/*",), "only in the repository's name"),
        (("git/lab/*",), "no repository matches"),
        (("git/lab/*", "--follow"), "no repository of lab"),
        (("git/shop/*", "--move"), "without --url"),
        (("git/shop/parts", "--follow"), "expected a pattern"),
    ):
        code, text = await repo(api, "add", *words)
        assert code and cause in text


async def test_a_pattern_neither_accepts_a_transfer_nor_takes_a_name(api, forge) -> None:
    await add_repository(api, "shopping/prices")
    await forge.rename("shopping/prices", "shop/moved")
    await api.call("PUT", route_of("shop/parts"), json={"url": f"{forge.url}/gone.git"})
    code, text = await repo(api, "add", "git/shop/*", "--follow")
    assert code and all(words in text for words in ("it has moved", "has this name", "2 of 3"))
    assert await after_a_round(api, forge) == ["shop/parts", "shop/prices", "shopping/prices"]
    for name, path in (("shop/parts", "gone"), ("shopping/prices", "shopping/prices")):
        assert (await api.call("GET", route_of(name)))[1]["url"] == f"{forge.url}/{path}.git"


async def test_new_repositories_get_the_patterns_settings_and_removed_ones_stay_removed(api, forge) -> None:
    assert (await repo(api, "add", "git/shop/*", "--follow", "--forks", "ignore"))[0] == 0
    await api.call("DELETE", route_of("shop/parts"))
    await api.call("PUT", FORGE, json=forge.body)  # new credentials
    await forge.add_repository("shop/new")
    assert await after_a_round(api, forge) == ["shop/new", "shop/prices"]
    assert (await api.call("GET", route_of("shop/new")))[1]["forks"] == "ignore"
    assert len(forge.repositories["shop/new"].hooks) == 1
    assert "shop/new" in str(await api.call("GET", "/api/v1/audit?action=repositories.follow"))
    assert [bool((await repo(api, "unfollow", "git/shop/*"))[0]) for _ in range(2)] == [False, True]
    await forge.add_repository("shop/late")
    await asyncio.sleep(5)
    assert "shop/late" not in await names(api)


async def test_following_a_pattern_again_keeps_its_omitted_settings(api, forge) -> None:
    guards = ("--forks", "ignore", "--untrusted-branch", "bots/*", "--poll", "1h")
    assert (await repo(api, "add", "git/shop/*", "--follow", *guards))[0] == 0
    assert (await repo(api, "add", "git/shop/*", "--follow", "--forks", "approve", "--unset", "poll"))[0] == 0
    await forge.add_repository("shop/new")
    await after_a_round(api, forge)
    for path in ("shop/new", "shop/prices"):
        _, shown = await api.call("GET", route_of(path))
        assert (shown["forks"], shown["untrusted_branches"]) == ("approve", ["bots/*"])
        assert len(forge.repositories[path].hooks) == 1


async def test_following_needs_the_same_owner_and_a_current_administrator(api, forge) -> None:
    ada = await a_user(api, "ada", is_operator=True)
    await api.call("PUT", "/api/v1/users/bot", json={"kind": "service", "is_operator": True})
    _, made = await ada.call("POST", "/api/v1/tokens", json={"user": "bot"})
    of_bot = {"Authorization": f"Bearer {made['token']}"}
    assert (await api.call("PUT", f"{FORGE}/followed", json={"forge": "git", "path": "shop/new*"}, headers=of_bot))[
        0
    ] == 204
    forge.owner_ids["shop"] = 1
    await forge.add_repository("shop/new")
    assert await after_a_round(api, forge) == []
    await propose(api, c.SetOperator(name="ada", is_operator=False))
    forge.owner_ids.clear()
    assert await after_a_round(api, forge) == []
    assert "ada is not a cluster administrator" in str(await api.call("GET", "/api/v1/forges"))
    await propose(api, c.SetOperator(name="ada", is_operator=True))
    await propose(api, c.RenameUser(name="ada", new_name="grace"))
    assert await after_a_round(api, forge) == ["shop/new"]
    await propose(api, c.RemoveUser(name="grace"))
    await a_user(api, "grace", is_operator=True)  # another person
    await forge.add_repository("shop/newer")
    assert await after_a_round(api, forge) == ["shop/new"]


async def test_a_pattern_whose_owner_was_renamed_is_logged(api, forge, caplog) -> None:
    await api.call("PUT", f"{FORGE}/followed", json={"forge": "git", "path": "shopping/new*"})
    await after_a_round(api, forge)
    assert "adds nothing" not in caplog.text
    forge.owner_ids["store"] = forge.owner_of(forge.repositories["shopping/prices"])["id"]
    await forge.rename("shopping/prices", "store/prices")
    await after_a_round(api, forge)
    assert "shopping/new* adds nothing: its owner was renamed" in caplog.text

"""Contract tests that the integration with each Git provider ("forge") behaves in the same way.

They run against a real Gitea and fake GitHub and GitLab servers. Each provider is started only once, because Gitea
takes long to start.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.core.repositories.settings import ForgeKind
from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.interface import ForgeApi
from tests.support.chaos.cluster import until
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import CI, a_forge, a_master_of, add_repository, be_patient, route_of
from tests.support.forges.site import Site
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.fakes import Api


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    be_patient(monkeypatch)


FAKES = {"github": FakeGitHub, "github-app": FakeGitHubForApp, "gitlab": FakeGitLab}
#: Each provider's names for pending, running, success, failure and cancelled.
WORDS = {
    ForgeKind.GITEA: "pending pending success failure error",
    ForgeKind.GITHUB: "pending pending success failure error",
    ForgeKind.GITLAB: "pending running success failed canceled",
}


@asynccontextmanager
async def a_site(name: str, directory: Path) -> AsyncIterator[Site]:
    if name in FAKES:
        async with a_forge(FAKES[name], directory) as fake:
            yield fake
    else:
        async with a_gitea(directory) as gitea:
            yield await GiteaSite.at(gitea)


@pytest.mark.parametrize("name", [pytest.param("gitea", marks=pytest.mark.gitea), *FAKES])
async def test_git_provider_fulfills_the_contract(name: str, tmp_path: Path) -> None:
    async with a_site(name, tmp_path / "forge") as site, a_master_of(site, tmp_path) as api:
        forge = (await api.master.context.remotes.load_forge("default", "git")).api
        await refuses_what_is_wrong(site, api)
        await knows_an_empty_repository(site, forge)
        await lists_pull_requests_and_trusts_only_branches(site, forge, tmp_path)
        await takes_every_status_twice(site, forge)
        await tells_its_id_and_who_pushed(site, forge)
        await runs_a_push(site, forge, api)
        await follows_a_rename(site, forge, api)


async def refuses_what_is_wrong(site: Site, api: Api) -> None:
    wrong = {"token": "not-the-token"} if "token" in site.body else {"app_id": "1"}
    status, said = await api.call("PUT", "/api/v1/forges/git", json=site.body | wrong)
    assert (status, "answered 401" in said["detail"], "not-the-token" in str(said)) == (409, True, False)
    status, said = await api.call("PUT", route_of("shop/none"), json={"forge": "git", "path": "shop/none"})
    assert (status, "check that" in said["hint"]) == (404, True)


async def knows_an_empty_repository(site: Site, forge: ForgeApi) -> None:
    await site.add_repository("shop/parts")
    repository = forge.repository("shop/parts")
    access = await repository.fetch_access()
    assert (access.may_post, access.can_test) == (True, site.kind is ForgeKind.GITHUB)
    assert not await repository.fetch_pull_requests()
    with pytest.raises(PistageError) as refusal:
        await forge.repository("shop/none").fetch_pull_requests()
    assert refusal.value.code is Code.NOT_FOUND


async def lists_pull_requests_and_trusts_only_branches(site: Site, forge: ForgeApi, directory: Path) -> None:
    repository = forge.repository("shop/parts")
    await site.push("shop/parts", {"README": "parts"})
    own = await site.open_pull_request("shop/parts", "topic")
    foreign = await site.open_pull_request("shop/parts", "docs", is_fork=True)
    expected = [(*own, "topic", False), (*foreign, "docs", True)]

    async def listed() -> list[tuple[int, str, str, bool]]:
        pulls = await repository.fetch_pull_requests()
        return [(one.about.number, one.commit, one.about.branch, one.about.is_fork) for one in pulls]

    assert await listed() == expected
    first, second = await repository.fetch_pull_requests()
    assert (first.about.base, first.about.title, first.about.author) == ("main", "Merge topic", "bob")
    assert first.about.url.startswith(f"{site.url}/shop/parts/")
    await site.set_draft("shop/parts", own[0], is_draft=True)
    for label in ("ci: full", "1.10"):
        await site.add_label("shop/parts", own[0], label)
    found = [(one.about.is_draft, one.about.labels) for one in await repository.fetch_pull_requests()]
    assert found == [(True, ("1.10", "ci: full")), (False, ())]

    tree = await asyncio.to_thread(WorkingTree, directory / "clone")
    login = ":".join(await repository.fetch_git_login())
    await asyncio.to_thread(tree.git, "fetch", f"{repository.url}.git".replace("//", f"//{login}@"), second.git_ref)
    assert await asyncio.to_thread(tree.git, "rev-parse", "FETCH_HEAD") == second.commit

    await site.delete_fork("shop/parts")
    if site.kind is ForgeKind.GITEA:  # Gitea closes that pull request, but a reader can open one without any fork
        as_reader = f"{repository.url}.git".replace("//", f"//bob:{PASSWORD}@")
        await asyncio.to_thread(tree.git, "push", as_reader, f"{second.commit}:refs/for/main/topic")
        expected[1] = (3, second.commit, "", True)
    assert await listed() == expected


async def tells_its_id_and_who_pushed(site: Site, forge: ForgeApi) -> None:
    repository = forge.repository("shop/parts")
    found = await repository.fetch_location()
    assert (found.id, found.path) == ((await repository.fetch_access()).id, "shop/parts")
    assert await repository.fetch_id() == found.id != ""
    first, second = [await site.push("shop/parts", {name: name}, "told") for name in ("one", "two")]

    async def told() -> set[tuple[str, str]]:
        pushes = [one for one in await repository.fetch_pushes(2) if one.ref == "refs/heads/told"]
        assert all(one.account.id and one.account.login for one in pushes)
        return {(one.before, one.after) for one in pushes} if len(pushes) > 1 else set()

    assert await until(told, 120) == {("", first), (first, second)}
    assert await repository.fetch_merges_of(second) == []

    await site.add_repository("shop/merges")
    await site.push("shop/merges", {"one": "one"})
    number, head = await site.open_pull_request("shop/merges", "topic")
    repository = forge.repository("shop/merges")
    assert await repository.fetch_merges_of(head) == []
    await site.merge("shop/merges", number)
    [merged] = await until(repository.fetch_merged_pulls, 120)
    commits = (head, merged.merge_commit)
    pushes = [one for commit in commits for one in await repository.fetch_merges_of(commit) if one.is_author]
    assert {(one.ref, one.after, one.account.login) for one in pushes} == {
        ("refs/heads/main", one, "bob") for one in commits
    }

    await site.push("shop/merges", {"two": "two"}, "release/#1")
    await site.protect("shop/merges", "release/#1")
    assert [await repository.fetch_protection(one) for one in ("main", "release/#1")] == [False, True]


async def takes_every_status_twice(site: Site, forge: ForgeApi) -> None:
    repository = forge.repository("shop/parts")
    fork = (await repository.fetch_pull_requests())[1]
    status = CommitStatus(
        commit=fork.commit,
        context="Pistage/ci",
        state=StatusState.PENDING,
        description="\N{ROCKET} " + "long " * 100,
        url="https://ci.example.org/runs/1",
        ref=fork.about.ref,
    )
    for state, word in zip(StatusState, WORDS[site.kind].split(), strict=True):
        for _ in range(2):
            await repository.post_status(replace(status, state=state))
        shown = (await site.statuses("shop/parts", fork.commit))["Pistage/ci"]
        assert (shown["state"], shown["target_url"], shown["description"][:6]) == (word, status.url, "? long")
    await repository.post_status(replace(status, context="Pistage/docs", url=""))
    assert (await site.statuses("shop/parts", fork.commit)).keys() == {"Pistage/ci", "Pistage/docs"}


async def runs_a_push(site: Site, forge: ForgeApi, api: Api) -> None:
    await site.add_repository("shop/prices")
    await site.push("shop/prices", {".pistage/ci.yaml": CI})
    repository = forge.repository("shop/prices")
    other = await repository.add_hook(f"{api.url}/hooks/of-somebody-else", "a secret of somebody else")
    for is_new in (True, False):
        added = await add_repository(api, "shop/prices")
        assert (added["is_new"], added["hook"]["has_arrived"], added["poll_s"]) == (is_new, True, None)
        assert (added["problem"], added["branch"], added["warnings"]) == ("", "main", [])
        assert added["files"] == [{"path": ".pistage/ci.yaml", "findings": []}]
        assert [url for id_, url in (await repository.fetch_hooks()).items() if id_ != other] == [added["hook"]["url"]]

    commit = await site.push("shop/prices", {"prices.txt": "1"})
    await eventually(lambda: site.statuses("shop/prices", commit))
    _, runs = await api.call("GET", "/api/v1/runs")
    assert [run["name"] for run in runs["items"]] == ["shop/prices/CI"]

    assert await api.call("DELETE", route_of("shop/prices")) == (200, {"warnings": []})
    assert (await repository.fetch_hooks()).keys() == {other}
    for _ in range(2):
        await repository.remove_hook(other)


async def follows_a_rename(site: Site, forge: ForgeApi, api: Api) -> None:
    await add_repository(api, "shop/prices")
    known = (await api.call("GET", route_of("shop/prices")))[1]["forge_id"]
    await site.rename("shop/prices", "shop/store")
    commit = await site.push("shop/store", {"store.txt": "1"})
    await eventually(lambda: site.statuses("shop/store", commit))
    assert (await api.call("GET", route_of("shop/prices")))[1]["url"] == f"{site.url}/shop/store.git"

    former = forge.repository("shop/prices")
    assert await former.fetch_location() == await former.fetch_location(known)
    await former.post_status(CommitStatus(commit=commit, context="late", state=StatusState.SUCCESS, description="d"))
    assert "late" in await site.statuses("shop/store", commit)


async def eventually(ask: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(120):
        while not await ask():  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0.05)

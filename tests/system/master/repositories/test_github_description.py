"""Pistage's requests and the fake GitHub's answers, compared with GitHub's published OpenAPI description."""

import asyncio
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from yarl import URL

from pistage.core.repositories.statuses import CommitStatus, StatusState
from pistage.master.repositories.forges.interface import ForgeRepository
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.github_description import GitHubDescription
from tests.support.forges.github_permissions import PERMISSIONS
from tests.support.forges.organizations import GitHubOrganizations, create_app
from tests.support.forges.servers import CI, a_forge, a_master_of, a_public_master, add_repository, be_patient, route_of
from tests.support.forges.site import TOKEN
from tests.support.master.api.browsers import a_browser
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.master.sso.logins import a_master_for, log_in
from tests.support.predefined.machine import Machine
from tests.support.suite.needs import require

pytestmark = [
    pytest.mark.github_openapi,
    pytest.mark.nightly("tests/system/master/repositories/test_forge_contract.py"),
]
PATH = "shop/app"


class Recorder:
    """Collects the differences between the description and the traffic of the fakes."""

    def __init__(self, description: GitHubDescription) -> None:
        self.description, self.problems = description, set[str]()

    async def answer(self, handler: Callable[[web.Request], Awaitable[web.Response]], request: web.Request) -> Any:
        sent, answer = await request.read(), await handler(request)
        if request.path.startswith("/api/v3/"):
            self.problems.update(
                self.description.problems_of(request.method, request.url, sent, answer.status, answer.body)
            )
        return answer

    def watching(self, kind: Any) -> Any:
        """Return a subclass of a fake GitHub whose API and push events are compared."""
        recorder = self

        class Watched(kind):
            async def answer(self, request: web.Request) -> web.Response:
                return await recorder.answer(super().answer, request)

            async def deliver(self, url: str, payload: object, headers: Mapping[str, str], secret: str = "") -> int:
                if headers["X-GitHub-Event"] == "push":
                    recorder.problems.update(recorder.description.problems_of_event("push", payload))
                return await super().deliver(url, payload, headers, secret)

        return Watched


@pytest.fixture(scope="module")
def description() -> GitHubDescription:
    return GitHubDescription(subprocess.check_output([require("github_openapi")]))


@pytest.fixture
def recorder(description: GitHubDescription, monkeypatch: pytest.MonkeyPatch) -> Recorder:
    be_patient(monkeypatch)
    description.reached.clear()
    return Recorder(description)


async def use_pull_requests(github: FakeGitHub, repository: ForgeRepository) -> None:
    number, _ = await github.open_pull_request(PATH, "topic/one")
    await github.open_pull_request(PATH, "other", is_fork=True)
    await github.add_label(PATH, number, "docs")
    assert len(await repository.fetch_pull_requests()) == 2
    assert not await repository.fetch_protection("topic/one")
    await repository.post_comment(number, "first")
    [comment] = await repository.fetch_own_comments(number)
    await repository.post_comment(number, "second", comment.id)
    await repository.delete_comment(number, comment.id)
    await github.merge(PATH, number)
    await github.delete_branch(PATH, "topic/one")
    [merged] = await repository.fetch_merged_pulls()
    assert await repository.fetch_merges_of(merged.merge_commit) and await repository.fetch_pushes(1)
    assert (await repository.fetch_pull_request_state(number)).is_merged


async def publish_twice(github: FakeGitHub, token: str, commit: str, directory: Path) -> None:
    directory.mkdir()
    machine = Machine(directory)
    machine.env |= {"PROVIDER_TOKEN": token, "PISTAGE_GIT_URL": f"{github.url}/{PATH}", "PISTAGE_GIT_COMMIT": commit}
    machine.write("app.txt", "contents")
    for more in ({"generate_notes": True, "latest": False}, {"notes": "Notes", "prerelease": True}):
        await asyncio.to_thread(machine.output, "Publish Release", tag="v1", files=["app.txt"], **more)
    [release] = github.repositories[PATH].releases
    assert (release["draft"], [one["name"] for one in release["assets"]]) == (False, ["app.txt"])


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitHubForApp])
async def test_every_endpoint_of_a_repository_fits(recorder: Recorder, tmp_path: Path, kind: type[FakeGitHub]) -> None:
    async with a_forge(recorder.watching(kind), tmp_path / "forge") as github, a_master_of(github, tmp_path) as api:
        github.granted |= {"contents": "write", "pull_requests": "write"}
        await github.add_repository(PATH)
        for _ in range(2):  # the second time lists the webhook
            await add_repository(api, PATH)
        commit, forge_id = await github.push(PATH, {".pistage/ci.yaml": CI}), str(github.repositories[PATH].id)
        repository = (await api.master.context.remotes.load_forge("default", "git")).api.repository(PATH)
        assert await repository.fetch_hooks() and await repository.fetch_is_private()
        await use_pull_requests(github, repository)
        token = TOKEN if kind is FakeGitHub else await repository.create_token(forge_id, {"contents": "write"})
        await publish_twice(github, token, commit, tmp_path / "step")
        if token != TOKEN:
            await repository.revoke_token(token)
        await github.rename(PATH, "shop/renamed")
        for state in StatusState:
            await repository.post_status(CommitStatus(commit=commit, context="Other", state=state, description="Text"))
        assert (await repository.fetch_location(forge_id)).path == "shop/renamed"
        await api.call("DELETE", route_of(PATH))
    assert not recorder.problems, "\n".join(sorted(recorder.problems))
    assert {(method, "/repos/{owner}/{repo}" + path) for method, path in PERMISSIONS} <= recorder.description.reached


async def test_an_app_from_a_manifest_and_the_lists_of_repositories_fit(recorder: Recorder, tmp_path: Path) -> None:
    kind = recorder.watching(GitHubOrganizations)
    async with a_forge(kind, tmp_path / "forge") as github, a_public_master(tmp_path) as api:
        await create_app(api, github, groups={"shop": "viewer"})
        assert await (await api.master.context.remotes.load_forge("default", "git")).api.fetch_group_id(
            "shop:developers"
        )
        await api.call("PUT", "/api/v1/forges/token", json=github.body)
        await github.add_repository(PATH)
        for name in ("git", "token"):
            client = (await api.master.context.remotes.load_forge("default", name)).api
            assert [one.path for one in await client.fetch_repositories()] == [PATH]
        await add_repository(api, PATH)
        commit = await github.push(PATH, {".pistage/ci.yaml": CI})
        await until(lambda: github.statuses(PATH, commit), 120)
        # A master reads the log of deliveries by itself only if no delivery has arrived.
        assert await (await api.master.context.remotes.load_forge("default", "git")).api.fetch_delivery_problem() == ""
    assert not recorder.problems, "\n".join(sorted(recorder.problems))
    assert [path for _, path, status in github.requests if status == 403] == []  # the manifest's permissions suffice
    assert {path for _, path in recorder.description.reached} >= {
        *("/app-manifests/{code}/conversions", "/app/installations", "/app/hook/deliveries"),
        *("/installation/repositories", "/user/repos", "/orgs/{org}/installation", "/orgs/{org}/teams/{team_slug}"),
    }


async def test_a_login_fits(recorder: Recorder, tmp_path: Path) -> None:
    github = FakeGitHubLogin(tmp_path)
    github.answers = {path: partial(recorder.answer, handler) for path, handler in github.answers.items()}
    github.join("shop", "developers")
    await github.start()
    try:
        async with a_master_for(github, tmp_path, kind="github") as api, a_browser(api.url) as browser:
            assert (await log_in(browser))[1]["owner"] == "ada"
    finally:
        await github.stop()
    assert not recorder.problems, "\n".join(sorted(recorder.problems))
    assert {path for _, path in recorder.description.reached} == {"/user", "/user/memberships/orgs", "/user/teams"}


@pytest.mark.parametrize(
    ("request_line", "sent", "status", "answer", "problem"),
    [
        ("PUT /pulls", b"", 200, b"[]", "no such operation"),
        ("GET /pulls?limit=1", b"", 200, b"[]", "unknown parameter limit"),
        ("GET /pulls?state=opened", b"", 200, b"[]", "'opened' is not one of"),
        ("GET /pulls/first", b"", 404, b"{}", "not of type 'integer'"),
        ("GET /pulls", b"", 201, b"[]", "unknown status 201"),
        ("GET /pulls", b"", 200, b'[{"id": 1}]', "'head' is a required property"),
        ("POST /statuses/a", b"", 403, b"{}", "missing body"),
        ("POST /statuses/a", b'{"state": "running"}', 403, b"{}", "'running' is not one of"),
        ("POST /statuses/a", b'{"state": "error", "name": ""}', 403, b"{}", "unknown field name"),
    ],
)
def test_a_difference_is_found(
    description: GitHubDescription, *, request_line: str, sent: bytes, status: int, answer: bytes, problem: str
) -> None:
    method, below = request_line.split()
    assert problem in "\n".join(description.problems_of(method, URL(f"/repos/{PATH}{below}"), sent, status, answer))

"""Tests of Publish Release: against a real Gitea, and against scripts of GitHub's and GitLab's documented answers."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import aiohttp
import pytest

from tests.support.forges.gitea import GiteaSite
from tests.support.gitea.server import a_gitea
from tests.support.predefined.machine import Machine
from tests.support.predefined.site import Site

ACTION = "Publish Release"
API = "/api/v3/repos/shop/app"
PUBLISHED = {"tag_name": "v1", "draft": False}


def at(machine: Machine, site: Site, page: str, answers: dict[str, object]) -> None:
    """Make the run one of the tag v1 at `page`. The site answers 404 to all requests but `answers`."""
    machine.env |= {"PROVIDER_TOKEN": "t", "PISTAGE_GIT_URL": site.url + page}
    machine.env |= {"PISTAGE_GIT_TAG": "v1", "PISTAGE_GIT_COMMIT": "abc"}
    site.answer, site.answers = (404, "{}"), {request: (200, json.dumps(one)) for request, one in answers.items()}
    machine.write("dist/a b_c.txt", "contents")


def changes(site: Site) -> list[tuple[str, object]]:
    sent = [(f"{method} {path}", body) for method, path, body in site.requests if method != "GET"]
    return [(request, json.loads(body) if body.startswith("{") else body) for request, body in sent]


@pytest.mark.nightly("tests/system/predefined/test_releases.py")
@pytest.mark.gitea
async def test_release_at_gitea_is_created_and_then_updated(machine: Machine, tmp_path: Path) -> None:
    async with a_gitea(tmp_path / "gitea") as gitea:
        site = await GiteaSite.at(gitea)
        await site.add_repository("shop/prices")
        earlier = await site.push("shop/prices", {"first": "1"})
        commit = await site.push("shop/prices", {"a": "1"})
        await site.push("shop/prices", {"b": "1"})
        machine.env |= {"PROVIDER_TOKEN": site.body["token"], "PISTAGE_GIT_URL": f"{gitea.url}/shop/prices"}
        machine.env |= {"PISTAGE_GIT_COMMIT": earlier}
        machine.write("dist/a é&b.txt", "first")
        machine.write("NOTES", "more")
        given = {"tag": "app/v1", "files": ["dist/*"]}
        await asyncio.to_thread(machine.output, ACTION, **given, notes="some", notes_file="NOTES", draft=True)
        assert [one["draft"] for one in await gitea.call("GET", "/repos/shop/prices/releases")] == [True]
        machine.write("dist/a é&b.txt", "second")
        machine.env["PISTAGE_GIT_COMMIT"] = commit  # the tag belongs to the run that publishes the draft
        for more in ({"prerelease": True}, {"name": "One", "draft": True}):
            await asyncio.to_thread(machine.output, ACTION, **given, **more)
        (release,) = await gitea.call("GET", "/repos/shop/prices/releases")
        assert [release[key] for key in ("name", "body", "draft", "prerelease")] == ["One", "some\n\nmore", False, True]
        assert [one["commit"]["sha"] for one in await gitea.call("GET", "/repos/shop/prices/tags")] == [commit]
        (asset,), login = release["assets"], {"Authorization": f"token {site.body['token']}"}
        async with aiohttp.request("GET", f"{gitea.url}/attachments/{asset['uuid']}", headers=login) as answer:
            assert (asset["name"], await answer.text()) == ("a é&b.txt", "second")
        machine.env["PROVIDER_TOKEN"] = "wrong"
        assert (await asyncio.to_thread(machine.run, ACTION, **given)).has_failed_with("401")


@pytest.mark.parametrize("has_tag", [True, False])
@pytest.mark.parametrize("is_new", [True, False])
def test_release_at_github_is_published_after_its_files(
    machine: Machine, site: Site, is_new: bool, has_tag: bool
) -> None:
    api, assets = "/api/v3/repos/shop/app", [] if is_new else [{"id": 3, "name": "a.b_c.txt"}]
    draft = {"id": 2, "tag_name": "v1", "draft": True, "assets": assets, "upload_url": f"{site.url}/up{{?name,label}}"}
    created = {"tag_name": "v1", "name": "v1", "draft": True, "generate_release_notes": True}
    target = {} if has_tag else {"target_commitish": "abc"}
    wanted = [
        (f"POST {api}/releases", created | target) if is_new else (f"DELETE {api}/releases/assets/3", ""),
        ("POST /up?name=a%20b_c.txt", "contents"),
        (f"PATCH {api}/releases/2", PUBLISHED | ({} if is_new else target)),
    ]
    listed = {f"GET {api}": {"id": 1}, f"GET {api}/releases?per_page=100": [] if is_new else [draft]}
    listed |= {f"GET {api}/git/ref/tags/v1": {"ref": "refs/tags/v1"}} if has_tag else {}
    at(machine, site, "/shop/app", listed | {request: draft for request, _ in wanted})
    machine.output(ACTION, files=["dist/*"], generate_notes=True)
    assert changes(site) == wanted


def with_release(machine: Machine, site: Site, *, is_draft: bool = True) -> None:
    release = {"id": 2, "tag_name": "v1", "draft": is_draft, "assets": []}
    requests = (f"GET {API}", f"GET {API}/releases/tags/v1", f"GET {API}/git/ref/tags/v1", f"PATCH {API}/releases/2")
    at(machine, site, "/shop/app", dict.fromkeys(requests, release))


@pytest.mark.parametrize(
    ("is_draft", "given", "sent"),
    [
        (True, {"latest": False}, "false"),
        (False, {"latest": True}, "true"),
        (True, {"latest": "legacy"}, "legacy"),
        (True, {}, None),
        (False, {}, None),
        (True, {"latest": True, "draft": True}, None),
        (True, {"prerelease": True}, None),
    ],
)
def test_latest_is_sent_only_for_a_full_release(
    machine: Machine, site: Site, is_draft: bool, given: dict[str, bool | str], sent: str | None
) -> None:
    with_release(machine, site, is_draft=is_draft)
    machine.output(ACTION, **given)
    [(_, body)] = changes(site)
    assert body.get("make_latest") == sent


def test_release_outlasts_an_outage_and_starts_again_by_reading(machine: Machine, site: Site) -> None:
    with_release(machine, site)
    site.faults = {f"PATCH {API}/releases/2": [(502, {})]}
    assert "tries again in 1 s" in machine.output(ACTION)
    assert changes(site) == [(f"PATCH {API}/releases/2", PUBLISHED)] * 2
    assert [path for _, path, _ in site.requests].count(f"{API}/releases/tags/v1") == 2


def test_later_try_keeps_the_files_that_were_uploaded(machine: Machine, site: Site) -> None:
    assets = [{"id": 3, "name": "a.b_c.txt"}]
    release = {"id": 2, "tag_name": "v1", "draft": False, "assets": assets, "upload_url": f"{site.url}/up"}
    delete, upload, patch = f"DELETE {API}/releases/assets/3", "POST /up?name=a%20b_c.txt", f"PATCH {API}/releases/2"
    requests = (f"GET {API}", f"GET {API}/releases/tags/v1", delete, upload, patch)
    at(machine, site, "/shop/app", dict.fromkeys(requests, release))
    site.faults = {patch: [(502, {})]}
    machine.output(ACTION, files=["dist/*"])
    assert [request for request, _ in changes(site)] == [delete, upload, patch, patch]


@pytest.mark.parametrize(
    ("status", "headers", "said"),
    [
        (429, {}, "longer than the wait of 0 s"),
        (403, {"X-RateLimit-Remaining": "0"}, "longer than the wait of 0 s"),
        (403, {}, "was refused with 403"),
    ],
)
def test_release_waits_only_for_temporary_errors(
    machine: Machine, site: Site, status: int, headers: dict[str, str], said: str
) -> None:
    with_release(machine, site)
    site.faults = {f"GET {API}": [(status, headers)]}
    assert machine.run(ACTION, wait=0).has_failed_with(said)


def test_variables_of_earlier_steps_supply_missing_inputs(machine: Machine, site: Site) -> None:
    api = "/api/v3/repos/shop/app"
    draft = {"id": 2, "tag_name": "v2", "draft": True, "assets": [], "upload_url": f"{site.url}/up"}
    answers = dict.fromkeys((f"POST {api}/releases", "POST /up?name=a%20b_c.txt", f"PATCH {api}/releases/2"), draft)
    at(
        machine,
        site,
        "/shop/app",
        {f"GET {api}": {"id": 1}, f"GET {api}/releases?per_page=100": [], **answers},
    )
    machine.env |= {"PUBLISH_RELEASE_TAG": "v2", "PUBLISH_RELEASE_NAME": "x", "PUBLISH_RELEASE_FILES": "\ndist/a b_*"}
    machine.output(ACTION, name="Two")
    (_, created), (upload, _), _ = changes(site)
    assert (created["tag_name"], created["name"], upload) == ("v2", "Two", "POST /up?name=a%20b_c.txt")


@pytest.mark.parametrize("is_new", [True, False])
def test_release_at_gitlab_links_to_packages(machine: Machine, site: Site, is_new: bool) -> None:
    api = "/lab/api/v4/projects/shop%2Fweb%2Fapp"
    package, links = f"{api}/packages/generic/release/v1/a_20_b_c.txt", f"{api}/releases/v1/assets/links"
    release = {"assets": {"links": [] if is_new else [{"id": 3, "name": "a b_c.txt"}]}}
    created = (f"POST {api}/releases", {"tag_name": "v1", "ref": "abc", "description": "new"})
    wanted = [
        (f"PUT {package}", "contents"),
        created if is_new else (f"PUT {api}/releases/v1", {"description": "new"}),
        (f"POST {links}" if is_new else f"PUT {links}/3", {"name": "a b_c.txt", "url": site.url + package}),
    ]
    known = {f"GET {api}": {"id": 1}} | ({} if is_new else {f"GET {api}/releases/v1": release})
    at(machine, site, "/lab/shop/web/app", known | {request: release for request, _ in wanted})
    assert machine.run(ACTION, draft=True).has_failed_with("GitLab has no draft releases")
    machine.output(ACTION, files=["dist/*"], notes="new")
    assert changes(site) == wanted


def test_nothing_is_published_after_a_mistake(machine: Machine, site: Site) -> None:
    at(machine, site, "/shop/app", {})
    machine.write("other/a b_c.txt")
    assert machine.run(ACTION, files=["dist/*", "*.zip"]).has_failed_with("no file matches *.zip")
    assert machine.run(ACTION, files=["**/*.txt"]).has_failed_with("have the same name")
    assert machine.run(ACTION, notes_file="NOTES").has_failed_with("notes_file cannot be read")
    site.answer = (302, "")
    assert machine.run(ACTION).has_failed_with("is not a repository")
    machine.env["PISTAGE_GIT_TAG"] = ""
    assert machine.run(ACTION).has_failed_with("give 'tag'")
    assert not changes(site) and "/page" not in [path for _, path, _ in site.requests]

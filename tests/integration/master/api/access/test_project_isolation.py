"""Tests that projects (tenants) on a real master cannot read or affect each other's data.

A public project shows only its runs to visitors, who are anonymous users without a login.
"""

import re
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.model import State
from pistage.master.api import anonymous_fields
from pistage.master.api.routes import declared_routes
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.web.permissions import LEAST_ROLE
from tests.support.cases import assert_none
from tests.support.forges.organizations import GitLabGroups
from tests.support.forges.servers import a_forge
from tests.support.master.api.feed.listener import Listener
from tests.support.master.approvals import decide, waiting
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.files.bundles import a_run_with, store_bundle
from tests.support.master.repositories import a_repository
from tests.support.master.triggers.deliveries import SECRET, send
from tests.support.master.users import UserApi, a_cookie, a_project, a_user, propose

API = "/api/v1"
LOOPBACK: dict[str, Any] = {"notice_allow": ("127.0.0.0/8",)}
#: The resources that `furnish` creates in a project, keyed by their path segment.
THINGS: dict[str, tuple[str, dict[str, Any]]] = {
    "actions": ("Hello", {"data": HELLO_YAML}),
    "schedules": ("Hello", {"json": {"action": "Hello", "schedule": {"cron": "0 0 29 2 *"}}}),
    "webhooks": ("Hello", {"json": {"action": "Hello", "secret": SECRET}}),
    "notices": ("Hello", {}),
    "secrets": ("Hello", {"json": {"value": "hunter2"}}),
    "registries": ("hello.example", {"json": {"username": "Hello", "password": "hunter2"}}),
    "retention": ("Hello", {"json": {"runs_max": 5}}),
    "environments": ("Hello", {"json": {}}),
}
NAMES = {kind: name for kind, (name, _) in THINGS.items()} | {"caches": "Hello", "afters": "Again", "members": "bea"}
NAMES |= {"forges": "Hello", "repositories": "Hello", "statistics": "Hello", "takeovers": "Hello"}
#: Required arguments. Without them, a request would be rejected before any lookup.
NEEDED: dict[str, dict[str, Any]] = {
    f"{API}/runs/{{id}}/priority": {"json": {"priority": 1}},
    f"{API}/runs/{{id}}/approve": {"json": {"task": "main"}},
    f"{API}/runs/{{id}}/resume": {"json": {"task": "main"}},
    f"{API}/runs/{{id}}/shells": {"json": {"task": "main"}},
    f"{API}/actions/{{name}}/accept": {"json": {"sha256": "0" * 64}},
    f"{API}/repositories/{{name}}/runs": {"json": {"pipeline": "Hello"}},
    f"{API}/takeovers/{{name}}": {"json": {"kind": "repository"}},
    f"{API}/runs/{{id}}/changes": {"params": {"task": "main"}},
    f"{API}/schedules/{{name}}/backfill": {"json": {"from": "2024-02-29", "to": "2024-02-29"}},
    f"{API}/environments/{{name}}/freeze": {"json": {"reason": "Hello"}},
    f"{API}/logs": {"params": {"grep": "hello"}},
    f"{API}/pipelines": {"params": {"name": "Hello"}},
}
AUDIT = f"GET {API}/audit"
ENDLESS = f"{API}/events"
SOCKET = f"{API}/runs/{{id}}/shells/{{shell}}"  # only the credential that requested a shell can open it
WITH_EXTERNALS = f"""{HELLO_YAML}
volumes: [{{name: deps, external: true}}, 'deps:/deps', 'own:/own']
networks: [{{name: db, external: true}}, {{name: db, aliases: [a]}}]
"""


class InProject(Api):
    """A wrapper around an `Api` that adds a project to each call."""

    def __init__(self, api: Api, project: str) -> None:
        super().__init__(api.session, api.url)
        self._api, self._project = api, project

    async def call(self, method: str, path: str, **given: Any) -> tuple[int, Any]:
        params = given.get("params", {}) | {"project": self._project}
        return await self._api.call(method, path, **given | {"params": params})


def anybody(api: Api) -> UserApi:
    """Return a client without a credential."""
    nobody = UserApi(api, "", "")
    nobody.headers = {"Authorization": ""}
    return nobody


async def furnish(api: Api, receiver: str) -> None:
    for kind, (name, body) in THINGS.items():
        status, said = await api.call("PUT", f"{API}/{kind}/{name}", **body or {"json": {"url": receiver}})
        assert status < 300, said
    await api.submit(HELLO_YAML.replace("Hello", "Again") + "after: [Other]\n")


async def a_report(api: Api, project: str) -> str:
    """Create a finished run with the artifact `report` and a cache, and return its ID."""
    files = await store_bundle(api, {"index.html": b"hello"})
    return await a_run_with(InProject(api, project), {"report": files}, caches={"pip": files})


async def ask_everything(api: Api, run_id: str, methods: set[str]) -> dict[str, tuple[int, Any]]:
    """Call every project route that has one of `methods` on the resources from `furnish`, and return the responses."""
    answers = {}
    for route in declared_routes():
        template = route.template
        if route.permission in LEAST_ROLE and route.method in methods and template not in {ENDLESS, SOCKET}:
            name = NAMES.get(template.split("/")[3])
            parts = {"task": "main", "artifact": "report", "path": "index.html", "digest": "0" * 64}
            path = template.format(id=run_id, name=name, **parts)
            status, said = await api.call(route.method, path, **NEEDED.get(template, {}))
            if isinstance(said, dict):
                said.pop("applied_index", None)
                for one in [said, *said.get("items", [])] if "/repositories" in template else []:
                    one.pop("problem", None)  # the leader may update this field at any time
            answers[f"{route.method} {template}"] = status, said
    return answers


async def test_admin_cannot_read_or_change_another_projects_resources(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with (
        a_receiver() as receiver,
        a_forge(GitLabGroups, tmp_path / "forge") as forge,
        a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", **LOOPBACK) as api,
    ):
        await a_project(api, "shop")
        await a_project(api, "lab")
        owner = InProject(await a_user(api, "bea", shop="admin"), "shop")
        other = await a_user(api, "ada", lab="admin", default="admin")
        await furnish(owner, receiver.url)
        await a_repository(api, "Hello", project="shop")
        await api.call("PUT", f"{API}/forges/Hello?project=shop", json=forge.body)
        run_id, never = await a_report(api, "shop"), wire.new_id()
        before = await ask_everything(owner, run_id, {"GET"})
        unread = {route: status for route, (status, _) in before.items() if status != 200}
        assert unread == {
            f"GET {API}/repositories/{{name}}/pipelines": 503,  # the repository has no Git server
            f"GET {API}/runs/{{id}}/changes": 404,  # the task does not deploy; only members see this reason
            f"GET {API}/runs/{{id}}/retry": 409,  # nothing can be retried; only members see this reason
        }

        there = await ask_everything(InProject(other, "shop"), run_id, {"GET", "PUT", "POST", "DELETE"})
        assert {(status, said["detail"]) for status, said in there.values()} == {(404, "no project 'shop'")}
        for own in (InProject(other, "lab"), other):
            here = await ask_everything(own, run_id, {"GET", "POST", "DELETE"})
            of_none = await ask_everything(own, never, {"GET", "POST", "DELETE"})
            assert_none(f"{route}: {here[route]}" for route in here if is_telling(route, *here[route], run_id))
            assert_none(
                f"{route}: {here[route]}"
                for route in here
                if "{id}" in route and str(here[route]).replace(run_id, never) != str(of_none[route])
            )
            await furnish(own, receiver.url)  # the same names
            for kind, (name, _) in THINGS.items():
                assert (await own.call("DELETE", f"{API}/{kind}/{name}"))[0] < 300
        after = await ask_everything(owner, run_id, {"GET"})
        assert {row["outcome"] for row in after.pop(AUDIT)[1]["items"] if row["user"] == "ada"} <= {"refused"}
        assert after == {route: said for route, said in before.items() if route != AUDIT}


def is_telling(route: str, status: int, said: Any, run_id: str) -> bool:
    """Return whether a response in an empty project leaks information about another project."""
    if "{" in route and not route.endswith("/actions/{name}/dependents"):
        return status != 404
    if route.endswith("/pipelines"):  # the response echoes the requested name
        said = said["items"][0]["runs"]
    return re.search(rf"{run_id}|Hello|Again|\bbea\b|\bshop\b", str(said)) is not None


async def test_run_id_prefix_is_resolved_within_the_project(api: Api) -> None:
    await a_project(api, "shop")
    ada = await a_user(api, "ada", default="admin")
    await InProject(api, "shop").submit()
    await InProject(api, "shop").submit()
    start = wire.new_id()[0]
    assert (await ada.call("GET", f"{API}/runs/{start}"))[0] == 404
    own = await ada.submit()
    assert (await ada.run(start))["id"] == own["id"]
    assert (await api.call("GET", f"{API}/runs/{start}"))[0] == 409


async def test_administrator_finds_any_run_from_the_default_project(api: Api) -> None:
    await a_project(api, "shop")
    await a_project(api, "lab")
    shop = InProject(api, "shop")
    await shop.call("PUT", f"{API}/actions/Hello", data=HELLO_YAML)
    run = f"{API}/runs/{await a_report(api, 'shop')}"
    assert (await api.call("GET", f"{run}/source"))[1]["action"] == "Hello"
    assert (await InProject(api, "default").call("GET", run))[0] == 200
    assert (await InProject(api, "lab").call("GET", run))[0] == 404
    async with api.session.post(f"{api.url}{run}/retry", headers={"Idempotency-Key": "k"}) as answer:
        again = await answer.json()
        assert answer.headers["Location"] == f"{API}/runs/{again['id']}?project=shop"
    status, repeated = await shop.call("POST", f"{run}/retry", headers={"Idempotency-Key": "k"})
    assert (status, repeated["id"], repeated["project"]) == (200, again["id"], "shop")


async def test_wait_reason_does_not_resolve_run_ids_of_other_projects(api: Api) -> None:
    await a_project(api, "shop")
    foreign = await InProject(api, "shop").submit(HELLO_YAML.replace("Hello", "Merger") + "agent: nowhere\n")
    ada = await a_user(api, "ada", default="editor")
    async with an_agent(api):
        run = await ada.submit(f"{HELLO_YAML}agent: zone={foreign['id']}\n")
        for path in ("", "/why"):
            _, said = await ada.call("GET", f"{API}/runs/{run['id']}{path}")
            assert f"label zone={foreign['id']} is missing" in str(said)
            assert "Merger" not in str(said)


async def test_idempotency_keys_groups_and_triggers_are_per_project(api: Api) -> None:
    await a_project(api, "shop")
    shop, key = InProject(api, "shop"), {"headers": {"Idempotency-Key": "k"}}
    await api.submit(HELLO_YAML.replace("Hello", "Again") + "after: [{pipeline: Hello, state: ended}]\n")
    text = HELLO_YAML + "concurrency: {group: g, overflow: cancel-old}\n"
    here, there = await api.submit(text, **key), await shop.submit(text, **key)
    assert here["id"] != there["id"]
    assert (await api.run(here["id"]))["state"] == State.QUEUED
    await shop.call("POST", f"{API}/runs/{there['id']}/cancel")
    await api.ended(there["id"])
    _, rule = await api.call("GET", f"{API}/afters/Again")
    assert there["id"] not in str(rule)


async def test_webhook_url_includes_its_project(api: Api) -> None:
    await a_project(api, "shop")
    body = {"definition": HELLO_YAML, "secret": SECRET}
    _, made = await InProject(api, "shop").call("PUT", f"{API}/webhooks/push", json=body)
    assert made["path"] == "/hooks/push?project=shop"
    assert (await send(api, name="push"))[0] == 403
    status, sent = await send(api, name="push?project=shop")
    assert (status, (await api.run(sent["run"]["id"]))["project"]) == (201, "shop")


async def test_event_feed_is_filtered_by_the_listeners_role(api: Api) -> None:
    await a_project(api, "open", is_public=True)
    await a_project(api, "shop")
    viewer, operator = await a_user(api, "vera", open="viewer"), await a_user(api, "olga", is_operator=True)
    start = (await api.call("GET", f"{API}/runs"))[1]["applied_index"]
    await api.call("PUT", f"{API}/queues/fast", json={})
    async with an_agent(api):
        for project in ("shop", "open"):
            await InProject(api, project).call("PUT", f"{API}/actions/Hello", data=HELLO_YAML)
            last = await InProject(api, project).submit(HELLO_YAML + "agent: nowhere\n")
        for who, kinds in ((anybody(api), []), (viewer, ["action"]), (operator, ["action", "agent", "queue"])):
            async with who.get(f"{ENDLESS}?project=open&after={start}") as answer:
                listener = Listener(answer.content)
                assert (await listener.until(lambda heard: heard.kind == "run")).data["id"] == last["id"]
            assert sorted(one.data["kind"] for one in listener.heard if one.kind == "changed") == kinds


async def test_visitors_cannot_use_up_all_stream_slots(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LISTENERS_MAX", 2)
    monkeypatch.setattr(limits, "READERS_MAX", 2)
    await a_project(api, "open", is_public=True)
    viewer, run = await a_user(api, "vera", open="viewer"), await InProject(api, "open").submit()
    for path in (f"{ENDLESS}?project=open", f"{API}/runs/{run['id']}/logs?project=open&follow=1"):
        async with anybody(api).get(path) as first, anybody(api).get(path) as second, viewer.get(path) as third:
            assert (first.status, second.status, third.status) == (200, 503, 200)


@pytest.mark.parametrize(
    ("project", "rival", "slots"), [("default", "", 4), ("web", "", 4), ("web", "api", 3), ("web", "default", 3)]
)
async def test_only_a_lone_project_gets_all_stream_slots(
    api: Api, monkeypatch: pytest.MonkeyPatch, project: str, rival: str, slots: int
) -> None:
    monkeypatch.setattr(limits, "LISTENERS_MAX", 4)
    monkeypatch.setattr(limits, "READERS_MAX", 4)
    for name in {project, rival} - {"", "default"}:
        await a_project(api, name)
    if rival:
        await InProject(api, rival).submit()
    run = await InProject(api, project).submit()
    for path in (f"{ENDLESS}?project={project}", f"{API}/runs/{run['id']}/logs?project={project}&follow=1"):
        async with AsyncExitStack() as stack:
            statuses = [(await stack.enter_async_context(api.session.get(api.url + path))).status for _ in range(5)]
            assert statuses == [200] * slots + [503] * (5 - slots)


async def test_visitor_sees_a_run_without_its_notifications(tmp_path: Path) -> None:
    async with a_receiver() as receiver, a_master(tmp_path, **LOOPBACK) as api:
        await a_project(api, "open", is_public=True)
        await InProject(api, "open").call("PUT", f"{API}/notices/ops", json={"url": receiver.url, "on": ["always"]})
        run_id, visitor = await a_report(api, "open"), InProject(anybody(api), "open")
        assert [one["receiver"] for one in (await api.run(run_id))["notices"]] == ["ops"]
        assert (await visitor.run(run_id))["notices"] == []
        assert await visitor.call("GET", f"{API}/runs/{run_id}/artifacts/main/report/index.html") == (200, "hello")
        assert (await visitor.call("GET", f"{API}/runs/{await a_report(api, 'default')}"))[0] == 404


async def test_a_visitor_reads_an_approval_without_its_inputs(api: Api) -> None:
    await a_project(api, "open", is_public=True)
    ada = InProject(await a_user(api, "ada", open="editor"), "open")
    run_id = (await ada.submit(HELLO_YAML + "approve: {inputs: {ticket: {}}}\n"))["id"]
    await waiting(ada, run_id)
    operator = await a_user(api, "olga", is_operator=True)  # specifies no project
    assert (await decide(operator, run_id, **{"with": {"ticket": "hidden-7"}}))[0] == 200
    assert "hidden-7" in str(await ada.run(run_id))
    for path in ("", "/events"):
        status, said = await InProject(anybody(api), "open").call("GET", f"{API}/runs/{run_id}{path}")
        assert (status, "hidden-7" in str(said)) == (200, False)


async def test_no_route_or_stream_shows_a_visitor_a_parameter(api: Api) -> None:
    text = "name: Hello\nwith: {db: hidden-7}\nimage: '{{ .db }}'\nrun: x {{ .db }}\nconcurrency: '{{ .db }}'\n"
    await a_project(api, "open", is_public=True)
    member, visitor = InProject(api, "open"), anybody(api)
    async with visitor.get(f"{ENDLESS}?project=open") as feed, an_agent(api) as (agent, _):
        run_id = (await member.submit(text))["id"]
        await agent.accept(assign := await agent.receive(wire.Assign))
        await member.call("POST", f"{API}/runs/{run_id}/cancel", params={"reason": "hidden-7"})
        await agent.finish(assign, exit_code=1)
        heard = await Listener(feed.content).until(lambda one: one.kind == "run" and one.data["finished_at"])
    assert "hidden-7" not in str(heard.data)
    async with visitor.get(f"{API}/runs/{run_id}/events?project=open", Accept="text/event-stream") as sent:
        assert "run_finished" in (events := await sent.text()) and "hidden-7" not in events
    answers = [await ask_everything(one, run_id, {"GET"}) for one in (member, InProject(visitor, "open"))]
    of_member, of_visitor = ({route for route, said in one.items() if "hidden-7" in str(said)} for one in answers)
    assert {f"GET {API}/runs{below}" for below in ("", "/{id}", "/{id}/events")} <= of_member and of_visitor == set()


def test_a_new_field_is_hidden_from_visitors() -> None:
    run = {"id": "r", "new": 1, "tasks": [{"name": "t", "new": 1, "attempts": [{"new": 1}]}], "git": {"new": 1}}
    assert anonymous_fields.RUN(run) == {"id": "r", "tasks": [{"name": "t", "attempts": [{}]}], "git": {}}


async def test_cluster_status_lists_only_the_callers_projects(api: Api) -> None:
    await a_project(api, "shop")
    await a_project(api, "lab")
    ada = await a_user(api, "ada", lab="admin")
    _, cluster = await ada.call("GET", f"{API}/cluster?each=1")
    assert cluster["projects"] == ["lab"] and "shop" not in str(cluster)
    assert sorted((await api.call("GET", f"{API}/cluster"))[1]["projects"]) == ["default", "lab", "shop"]
    assert "shop" not in str(await ada.call("GET", f"{API}/runs?project=none"))


async def test_only_an_administrator_can_set_a_secrets_external_source(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    (tmp_path / "db").write_text("hunter2")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", secret_files=tmp_path) as api:
        ada, path = await a_user(api, "ada", default="admin"), f"{API}/secrets/db"
        there, missing = [await ada.call("PUT", path, json={"source": f"file:{name}"}) for name in ("db", "none")]
        assert (there[0], there) == (403, missing)
        assert (await api.call("PUT", path, json={"source": "file:db"}))[0] == 200
        assert (await ada.call("PUT", path, json={"agents": ["ssd"]}))[1]["source"] == "file:db"
        for place, user in (
            ("registries/ghcr.io/source", {"username": "ci"}),
            ("secrets/push:ghcr.io", {"value": "ci:"}),
        ):
            sent = user | {"source": "file:db"}
            assert [(await one.call("PUT", f"{API}/{place}", json=sent))[0] for one in (ada, api)] == [403, 200]


# Signed URLs of reports


async def address_of_report(api: Api, run_id: str, headers: dict[str, str]) -> str:
    url = f"{api.url}{API}/runs/{run_id}/artifacts/main/report?view=1&project=shop"
    async with api.session.get(url, headers=headers, allow_redirects=False) as answer:
        assert answer.status == 302
        return answer.headers["Location"]


async def test_report_url_stops_working_when_its_requester_loses_access(api: Api) -> None:
    await a_project(api, "shop", is_public=True)
    run_id = await a_report(api, "shop")
    users = {name: await a_user(api, name, shop="viewer") for name in ("revoked", "removed", "browser")}
    shown = {name: user.headers for name, user in users.items()} | {"visitor": anybody(api).headers, "cluster": {}}
    shown["browser"] = await a_cookie(api, "browser")
    addresses = {who: await address_of_report(api, run_id, headers) for who, headers in shown.items()}

    async def good() -> set[str]:
        statuses = {who: (await anybody(api).call("GET", address))[0] for who, address in addresses.items()}
        assert set(statuses.values()) <= {200, 403}
        return {who for who, status in statuses.items() if status == 200}

    assert await good() == shown.keys()
    await a_project(api, "shop", is_public=False)
    assert await good() == {"revoked", "removed", "browser", "cluster"}
    await propose(api, c.RevokeToken(id=users["revoked"].token_id))
    await propose(api, c.RemoveMember(project="shop", user="removed"))
    assert await good() == {"browser", "cluster"}
    async with aiohttp.ClientSession() as browser:
        assert (await Api(browser, api.url).call("DELETE", f"{API}/session", headers=shown["browser"]))[0] == 204
    assert await good() == {"cluster"}


async def test_report_url_does_not_reveal_equal_files_of_another_project(api: Api) -> None:
    await a_project(api, "shop")
    await a_report(api, "default")
    run_id = await a_report(api, "shop")
    address = await address_of_report(api, run_id, (await a_user(api, "ada", shop="editor")).headers)
    assert (await api.call("DELETE", f"{API}/runs/{run_id}/artifacts/main/report"))[0] == 204
    assert (await anybody(api).call("GET", address))[0] == 404


# Isolation on agents


async def test_external_volumes_and_networks_are_prefixed_by_project(api: Api) -> None:
    await a_project(api, "shop")
    async with an_agent(api, features=()) as (agent, _):
        for project, start in (("default", ""), ("shop", "pistage.shop.")):
            await InProject(api, project).call(
                "POST", f"{API}/runs", json={"definition": WITH_EXTERNALS, "untrusted": True}
            )
            assign = await agent.receive(wire.Assign)
            [context] = assign.task.contexts
            assert {(one.name, one.is_external) for one in assign.volumes} == {(f"{start}deps", True), ("own", False)}
            assert {(one.source, one.is_read_only) for one in context.mounts} == {
                (f"{start}deps", True),
                ("own", False),
            }
            assert [one.name for one in assign.networks] == [one.network for one in context.networks] == [f"{start}db"]


async def test_external_volumes_are_shared_between_projects_only_while_there_are_no_users(tmp_path: Path) -> None:
    async with a_master(tmp_path, projects=("default", "shop")) as api, an_agent(api) as (agent, _):
        await InProject(api, "shop").submit(WITH_EXTERNALS)
        assert "deps" in {one.name for one in (await agent.receive(wire.Assign)).volumes}
        await a_user(api, "ada")
        await InProject(api, "shop").submit(WITH_EXTERNALS)
        assert "pistage.shop.deps" in {one.name for one in (await agent.receive(wire.Assign)).volumes}


@pytest.mark.parametrize("name", ["deps", "db", "own"])
async def test_name_with_a_reserved_project_prefix_is_refused(api: Api, name: str) -> None:
    await a_project(api, "shop")
    async with an_agent(api):
        run = await api.ended((await api.submit(WITH_EXTERNALS.replace(name, "pistage.shop.x")))["id"])
    [attempt] = run["tasks"][0]["attempts"]
    assert (run["state"], attempt["failure"]) == (State.FAILED, "refused")
    assert "pistage.shop.x is reserved" in attempt["reason"]

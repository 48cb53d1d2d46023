"""Nothing crosses from one project to another, and a public one shows its runs alone."""

import re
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
from tests.support.claims import assert_none
from tests.support.master.api.feed.listener import Listener
from tests.support.master.approvals import decide, waiting
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.files.bundles import a_run_with, store_bundle
from tests.support.master.people import UserApi, a_cookie, a_project, a_user, propose
from tests.support.master.repositories import a_repository
from tests.support.master.triggers.deliveries import SECRET, send

API = "/api/v1"
LOOPBACK: dict[str, Any] = {"notice_allow": ("127.0.0.0/8",)}
#: What `furnish` puts into a project, by the part of the path that leads to it.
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
NAMES |= {"repositories": "Hello", "statistics": "Hello"}
#: Without these a request would be refused before anything is looked up.
NEEDED: dict[str, dict[str, Any]] = {
    f"{API}/runs/{{id}}/priority": {"json": {"priority": 1}},
    f"{API}/runs/{{id}}/approve": {"json": {"task": "main"}},
    f"{API}/runs/{{id}}/resume": {"json": {"task": "main"}},
    f"{API}/runs/{{id}}/shells": {"json": {"task": "main"}},
    f"{API}/actions/{{name}}/accept": {"json": {"sha256": "0" * 64}},
    f"{API}/repositories/{{name}}/runs": {"json": {"pipeline": "Hello"}},
    f"{API}/runs/{{id}}/changes": {"params": {"task": "main"}},
    f"{API}/schedules/{{name}}/backfill": {"json": {"from": "2024-02-29", "to": "2024-02-29"}},
    f"{API}/logs": {"params": {"grep": "hello"}},
    f"{API}/pipelines": {"params": {"name": "Hello"}},
}
AUDIT = f"GET {API}/audit"
ENDLESS = f"{API}/events"
SOCKET = f"{API}/runs/{{id}}/shells/{{shell}}"  # only the credential that asked for a shell gets it
WITH_EXTERNALS = f"""{HELLO_YAML}
volumes: [{{name: deps, external: true}}, 'deps:/deps', 'own:/own']
networks: [{{name: db, external: true}}, {{name: db, aliases: [a]}}]
"""


class InProject(Api):
    """The calls of another `Api`, in a project."""

    def __init__(self, api: Api, project: str) -> None:
        super().__init__(api.session, api.url)
        self._api, self._project = api, project

    async def call(self, method: str, path: str, **given: Any) -> tuple[int, Any]:
        params = given.get("params", {}) | {"project": self._project}
        return await self._api.call(method, path, **given | {"params": params})


def anybody(api: Api) -> UserApi:
    """Calls without a credential."""
    nobody = UserApi(api, "", "")
    nobody.headers = {"Authorization": ""}
    return nobody


async def furnish(api: Api, receiver: str) -> None:
    for kind, (name, body) in THINGS.items():
        status, said = await api.call("PUT", f"{API}/{kind}/{name}", **body or {"json": {"url": receiver}})
        assert status < 300, said
    await api.submit(HELLO_YAML.replace("Hello", "Again") + "after: [Other]\n")


async def a_report(api: Api, project: str) -> str:
    """The id of a run that has ended, with the artifact `report` and a cache."""
    files = await store_bundle(api, {"index.html": b"hello"})
    return await a_run_with(InProject(api, project), {"report": files}, caches={"pip": files})


async def ask_everything(api: Api, run_id: str, methods: set[str]) -> dict[str, tuple[int, Any]]:
    """The answer of each route of projects that has one of these methods, asked about the things of `furnish`."""
    answers = {}
    for route in declared_routes():
        template = route.template
        if route.permission in LEAST_ROLE and route.method in methods and template not in {ENDLESS, SOCKET}:
            name = NAMES.get(template.split("/")[3])
            path = template.format(id=run_id, name=name, task="main", artifact="report", path="index.html")
            status, said = await api.call(route.method, path, **NEEDED.get(template, {}))
            if isinstance(said, dict):
                said.pop("applied_index", None)
                for one in [said, *said.get("items", [])] if "/repositories" in template else []:
                    one.pop("problem", None)  # the leader notes that by itself, at any time
            answers[f"{route.method} {template}"] = status, said
    return answers


async def test_an_admin_of_one_project_neither_sees_nor_changes_the_things_of_another(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with a_receiver() as receiver, a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", **LOOPBACK) as api:
        await a_project(api, "shop")
        await a_project(api, "lab")
        owner = InProject(await a_user(api, "bea", shop="admin"), "shop")
        other = await a_user(api, "ada", lab="admin", default="admin")
        await furnish(owner, receiver.url)
        await a_repository(api, "Hello", project="shop")
        run_id, never = await a_report(api, "shop"), wire.new_id()
        before = await ask_everything(owner, run_id, {"GET"})
        unread = {route: status for route, (status, _) in before.items() if status != 200}
        assert unread == {
            f"GET {API}/repositories/{{name}}/pipelines": 503,  # it has no Git server
            f"GET {API}/runs/{{id}}/changes": 404,  # its task does not deploy, which only members are told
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
    """Whether the answer in an empty project shows that another has something."""
    if "{" in route and not route.endswith("/actions/{name}/dependents"):
        return status != 404
    if route.endswith("/pipelines"):  # it repeats the name
        said = said["items"][0]["runs"]
    return re.search(rf"{run_id}|Hello|Again|\bbea\b|\bshop\b", str(said)) is not None


async def test_the_beginning_of_an_id_counts_among_the_runs_of_the_project(api: Api) -> None:
    await a_project(api, "shop")
    ada = await a_user(api, "ada", default="admin")
    await InProject(api, "shop").submit()
    await InProject(api, "shop").submit()
    start = wire.new_id()[0]
    assert (await ada.call("GET", f"{API}/runs/{start}"))[0] == 404
    own = await ada.submit()
    assert (await ada.run(start))["id"] == own["id"]
    assert (await api.call("GET", f"{API}/runs/{start}"))[0] == 409


async def test_an_operator_in_default_finds_any_run_and_acts_in_its_project(api: Api) -> None:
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


async def test_a_definition_cannot_have_the_id_of_a_foreign_run_explained(api: Api) -> None:
    await a_project(api, "shop")
    foreign = await InProject(api, "shop").submit(HELLO_YAML.replace("Hello", "Merger") + "agent: nowhere\n")
    ada = await a_user(api, "ada", default="editor")
    async with an_agent(api):
        run = await ada.submit(f"{HELLO_YAML}agent: zone={foreign['id']}\n")
        for path in ("", "/why"):
            _, said = await ada.call("GET", f"{API}/runs/{run['id']}{path}")
            assert f"label zone={foreign['id']} is missing" in str(said)
            assert "Merger" not in str(said)


async def test_keys_groups_and_rules_of_the_same_name_do_not_meet(api: Api) -> None:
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


async def test_a_webhook_has_an_address_in_its_project(api: Api) -> None:
    await a_project(api, "shop")
    body = {"definition": HELLO_YAML, "secret": SECRET}
    _, made = await InProject(api, "shop").call("PUT", f"{API}/webhooks/push", json=body)
    assert made["path"] == "/hooks/push?project=shop"
    assert (await send(api, name="push"))[0] == 403
    status, sent = await send(api, name="push?project=shop")
    assert (status, (await api.run(sent["run"]["id"]))["project"]) == (201, "shop")


async def test_a_listener_hears_what_its_role_may_read(api: Api) -> None:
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


async def test_visitors_leave_room_for_members(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LISTENERS_MAX", 2)
    monkeypatch.setattr(limits, "READERS_MAX", 2)
    await a_project(api, "open", is_public=True)
    viewer, run = await a_user(api, "vera", open="viewer"), await InProject(api, "open").submit()
    for path in (f"{ENDLESS}?project=open", f"{API}/runs/{run['id']}/logs?project=open&follow=1"):
        async with anybody(api).get(path) as first, anybody(api).get(path) as second, viewer.get(path) as third:
            assert (first.status, second.status, third.status) == (200, 503, 200)


async def test_a_visitor_reads_a_run_without_its_notices(tmp_path: Path) -> None:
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
    operator = await a_user(api, "olga", is_operator=True)  # who names no project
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


async def test_the_cluster_names_no_projects_of_others(api: Api) -> None:
    await a_project(api, "shop")
    await a_project(api, "lab")
    ada = await a_user(api, "ada", lab="admin")
    _, cluster = await ada.call("GET", f"{API}/cluster?each=1")
    assert cluster["projects"] == ["lab"] and "shop" not in str(cluster)
    assert sorted((await api.call("GET", f"{API}/cluster"))[1]["projects"]) == ["default", "lab", "shop"]
    assert "shop" not in str(await ada.call("GET", f"{API}/runs?project=none"))


async def test_only_an_operator_points_a_secret_at_a_source(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    (tmp_path / "db").write_text("hunter2")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key", secret_files=tmp_path) as api:
        ada, path = await a_user(api, "ada", default="admin"), f"{API}/secrets/db"
        there, missing = [await ada.call("PUT", path, json={"source": f"file:{name}"}) for name in ("db", "none")]
        assert (there[0], there) == (403, missing)
        assert (await api.call("PUT", path, json={"source": "file:db"}))[0] == 200
        assert (await ada.call("PUT", path, json={"agents": ["ssd"]}))[1]["source"] == "file:db"


# --- addresses of reports ------------------------------------------------------------------------------------------


async def address_of_report(api: Api, run_id: str, headers: dict[str, str]) -> str:
    url = f"{api.url}{API}/runs/{run_id}/artifacts/main/report?view=1&project=shop"
    async with api.session.get(url, headers=headers, allow_redirects=False) as answer:
        assert answer.status == 302
        return answer.headers["Location"]


async def test_the_address_of_a_report_ends_with_the_right_of_whoever_asked(api: Api) -> None:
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


async def test_the_address_of_a_report_does_not_tell_that_another_project_has_the_same_files(api: Api) -> None:
    await a_project(api, "shop")
    await a_report(api, "default")
    run_id = await a_report(api, "shop")
    address = await address_of_report(api, run_id, (await a_user(api, "ada", shop="editor")).headers)
    assert (await api.call("DELETE", f"{API}/runs/{run_id}/artifacts/main/report"))[0] == 204
    assert (await anybody(api).call("GET", address))[0] == 404


# --- on agents -----------------------------------------------------------------------------------------------------


async def test_each_project_has_its_own_external_volumes_and_networks_also_on_old_agents(api: Api) -> None:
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


async def test_configured_projects_share_external_volumes_until_there_is_a_user(tmp_path: Path) -> None:
    async with a_master(tmp_path, projects=("default", "shop")) as api, an_agent(api) as (agent, _):
        await InProject(api, "shop").submit(WITH_EXTERNALS)
        assert "deps" in {one.name for one in (await agent.receive(wire.Assign)).volumes}
        await a_user(api, "ada")
        await InProject(api, "shop").submit(WITH_EXTERNALS)
        assert "pistage.shop.deps" in {one.name for one in (await agent.receive(wire.Assign)).volumes}


@pytest.mark.parametrize("name", ["deps", "db", "own"])
async def test_a_name_that_imitates_those_of_a_project_is_refused(api: Api, name: str) -> None:
    await a_project(api, "shop")
    async with an_agent(api):
        run = await api.ended((await api.submit(WITH_EXTERNALS.replace(name, "pistage.shop.x")))["id"])
    [attempt] = run["tasks"][0]["attempts"]
    assert (run["state"], attempt["failure"]) == (State.FAILED, "refused")
    assert "pistage.shop.x is reserved" in attempt["reason"]

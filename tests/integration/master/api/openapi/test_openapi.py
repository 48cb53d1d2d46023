"""The OpenAPI document matches the API: each route of a real master is called, and each request and response is
validated against the document.
"""

import asyncio
import hashlib
import hmac
import json
import re
from dataclasses import replace
from pathlib import Path

from jsonschema import Draft202012Validator
from openapi_spec_validator import validate as validate_openapi

from pistage import wire
from pistage.core.commands import NoteMoves
from pistage.core.features import Feature
from pistage.core.repositories.pushes import RefSpan
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.secrets.id_tokens import DISCOVERY_PATH, KEYS_PATH
from pistage.wire.invitations import JOIN_PATH, parse_join_token
from tests.support.e2e.processes import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.organizations import HOOK_SECRET, GitHubOrganizations, create_app
from tests.support.forges.previews import PREVIEW
from tests.support.forges.servers import CI, a_forge, route_of
from tests.support.master.api.browsers import a_browser
from tests.support.master.approvals import waiting
from tests.support.master.audit import assert_changes_have_rows
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, FakeAgent, a_master, an_agent
from tests.support.master.files.bundles import a_run_with, store_bundle
from tests.support.master.holds import a_held_run
from tests.support.master.openapi_checks import CheckedApi, Exchanges
from tests.support.master.passwords import PASSWORD, a_person, an_invitation
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.sso import links
from tests.support.master.sso.fake_provider import a_provider
from tests.support.master.sso.logins import a_master_for, callback_of

LOOPBACK = {"notice_allow": ("127.0.0.0/8",)}
#: Internal routes between masters and agents, which are versioned with the program.
INNER = re.compile(r"\w+ /(agent|raft)/")
SCRIPT = {"script": "print(1)", "language": "python", "args": [1, "a"], "env": {"A": 1}, "timeout": "1m"}
AGAIN = HELLO_YAML.replace("Hello", "Again") + "schedule: {cron: '0 2 * * *', catch_up: last}\nafter: [Hello]\n"


async def work(agent: FakeAgent) -> None:
    """Accept each assignment, print a line, and finish it successfully."""
    while True:
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"hello\n")
        await agent.finish(assign, length=6, sha256=hashlib.sha256(b"hello\n").hexdigest())


async def let_in_and_revoke(api: CheckedApi) -> None:
    """Join a new agent with a join token, then revoke the token and the agent."""
    agent_id = wire.new_id()
    _, made = await api.call("POST", "/api/v1/agents/invitations", json={"agents": 2, "age_s": 60})
    accepted = {"invitation": parse_join_token(made["line"]).secret, "agent_id": agent_id, "digest": "0" * 64}
    async with api.session.post(api.url + JOIN_PATH, json=accepted) as answer:
        assert answer.status == 204
    await ask(api, "GET", "/api/v1/agents/invitations")
    await ask(api, "DELETE", f"/api/v1/agents/invitations/{made['id']}")
    await ask(api, "GET", "/api/v1/agents/invitations?all=1")
    await ask(api, "POST", f"/api/v1/agents/{agent_id}/revoke")


async def test_every_request_and_response_matches_the_openapi_document(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    kept = {"cluster_key_file": tmp_path / "key", "secret_variables": ("PATH",)}
    async with a_receiver() as receiver, a_master(tmp_path / "master", **LOOPBACK, **kept) as plain:
        _, document = await plain.call("GET", "/openapi.json")
        api = CheckedApi(plain.session, plain.url)
        api.exchanges = Exchanges(document)
        await look_at_definitions(api)
        await look_at_artifacts(api)
        await reject_an_approval(api)
        await deploy_and_roll_back(api)
        await let_a_held_task_fail(api)
        await open_a_shell(api)
        await add_and_remove_a_user(api)
        await set_what_starts_and_tells(api, receiver.url)
        waits = await api.submit()
        await ask(api, "GET", f"/api/v1/runs/{waits['id']}/why")
        async with an_agent(api) as (agent, _), asyncio.TaskGroup() as group:
            working = group.create_task(work(agent))
            await run_and_read(api, waits["id"])
            await ask(api, "GET", "/api/v1/agents")
            await ask(api, "GET", "/api/v1/demand?labels=os=linux")
            await ask(api, "POST", f"/api/v1/agents/{agent.id}/drain", json={"deadline_s": 60})
            await ask(api, "POST", f"/api/v1/agents/{agent.id}/resume")
            await ask(api, "PUT", f"/api/v1/agents/{agent.id}/projects", json={"projects": ["default"]})
            await let_in_and_revoke(api)
            working.cancel()
        async with api.session.get(f"{api.url}/api/v1/events") as events:  # the stream never ends
            assert events.content_type == "text/event-stream"
            api.exchanges.seen.add("GET /api/v1/events")
        await add_and_remove_a_repository(api, tmp_path / "forge")
        await connect_an_app(api, tmp_path / "github")
        await look_after_the_cluster(api, agent.id)
        await look_at_a_repository(api, plain)
        await log_in_as_a_user(api, plain)
        await forget(api)
        await assert_changes_have_rows(api, values=(TOKEN, "hunter2", "a secret", "print(1)", f"{receiver.url}/a"))
        await log_in_by_provider(api.exchanges, tmp_path / "sso")
        known = {
            f"{method.upper()} {path}"
            for path, item in document["paths"].items()
            for method in item.keys() - {"parameters"}
        }
        assert {one for one in known - api.exchanges.seen if not INNER.match(one)} == set()


async def stop_a_preview(api: CheckedApi, forge: FakeGitHub) -> None:
    await forge.add_repository("shop/site")
    await forge.push("shop/site", {".pistage/preview.yaml": f"image: alpine\n{PREVIEW}"})
    await ask(api, "PUT", route_of("site"), json={"forge": "git", "path": "shop/site"})
    await forge.open_pull_request("shop/site", "fix")
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assign = None
        while assign is None or not assign.task.deploys:
            await agent.accept(assign := await agent.receive(wire.Assign))
            await agent.finish(assign)
            await agent.send(wire.AgentHeartbeat(number=0))
    await remove_agent(api, agent.id)
    run = await ask(api, "POST", "/api/v1/environments/review%2Ffix/stop")
    await ask(api, "POST", f"/api/v1/runs/{run['id']}/cancel")
    await ask(api, "DELETE", route_of("site"))


async def add_and_remove_a_repository(api: CheckedApi, directory: Path) -> None:
    async with a_forge(FakeGitHub, directory) as forge:
        await forge.add_repository("shop/parts")
        await forge.push(
            "shop/parts", {".pistage/ci.yaml": CI + "retyr: 1\n", ".pistage/hello.yaml": HELLO_YAML + "on: manual\n"}
        )
        await ask(api, "PUT", "/api/v1/forges/git", json=forge.body)
        await ask(api, "GET", "/api/v1/forges")
        await stop_a_preview(api, forge)
        await ask(api, "PUT", route_of("parts"), json={"forge": "git", "path": "shop/parts"})
        (hook,) = forge.repositories["shop/parts"].hooks.values()
        await ask(
            api, "POST", "/hooks/repositories/parts", json={}, headers={"X-Gitlab-Token": hook["config"]["secret"]}
        )
        await ask(api, "PUT", route_of("parts") + "/settings", json={"webhook": True})
        await ask(api, "GET", route_of("parts") + "/pipelines?branch=main")
        await ask(api, "POST", route_of("parts") + "/runs", json={"pipeline": "hello"})
        await ask(api, "DELETE", route_of("parts"))
        await ask(api, "DELETE", "/api/v1/forges/git")


async def connect_an_app(api: CheckedApi, directory: Path) -> None:
    async with a_forge(GitHubOrganizations, directory) as github:
        await github.add_repository("shop/parts")
        await create_app(api, github)
        await ask(api, "POST", "/hooks/forges/git", json={}, headers={"X-Gitlab-Token": HOOK_SECRET})
        await ask(
            api, "PUT", "/api/v1/forges/git/login", json={"groups": {}, "client_id": "a", "client_secret": "hunter2"}
        )
        await ask(api, "GET", "/api/v1/forges/git/repositories?pattern=shop/*")
        await ask(api, "PUT", "/api/v1/forges/git/followed", json={"forge": "git", "path": "shop/new-*"})
        await ask(api, "GET", "/api/v1/forges")
        await ask(api, "DELETE", "/api/v1/forges/git/followed?pattern=shop/new-*")
        await ask(api, "DELETE", "/api/v1/forges/git")


async def log_in_by_provider(exchanges: Exchanges, directory: Path) -> None:
    directory.mkdir()
    async with (
        a_provider(directory) as provider,
        a_master_for(provider, directory) as plain,
        a_browser(plain.url) as own,
    ):
        api = CheckedApi(own.session, own.url)
        api.exchanges = exchanges
        await ask(api, "GET", "/api/v1/sso/login?next=/runs", allow_redirects=False)
        await ask(api, "GET", await callback_of(own), allow_redirects=False)
        provider.user = {"sub": "2", "preferred_username": "lena"}
        async with links.a_users_browser(plain, "lena") as browser:
            lena = CheckedApi(browser.session, browser.url)
            lena.exchanges = exchanges
            proof = await links.fetch_proof(browser)
            await ask(lena, "GET", f"{links.OWN_ACCOUNTS}?proof={proof}")
            await ask(lena, "POST", links.OWN_ACCOUNTS, json={"proof": proof})
            assert (await links.choose_login(lena, "2"))[0] == 200


async def ask(api: CheckedApi, method: str, path: str, **given: object) -> object:
    status, said = await api.call(method, path, **given)
    assert status < 400, said
    return said


async def look_at_definitions(api: CheckedApi) -> None:
    await ask(api, "PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
    shown = await ask(api, "GET", "/api/v1/actions/Hello")
    await ask(api, "POST", "/api/v1/actions/Hello/accept", json={"sha256": shown["sha256"]})
    of_action = [f"actions/Hello{part}" for part in ("", "?version=1", "/schema", "/versions", "/dependents")]
    for path in ("actions", *of_action, "schema/definition", "examples"):
        await ask(api, "GET", f"/api/v1/{path}")
    for path in ("lint", "plan"):
        await ask(api, "POST", f"/api/v1/{path}", data=HELLO_YAML)
        await ask(api, "POST", f"/api/v1/{path}", json={"action": "Hello", "with": {}})
    status, refused = await api.call("POST", "/api/v1/plan", data="name: a\nimage: b\nrunn: c\n")
    assert (status, refused["findings"][0]["code"]) == (422, "no-dialect")
    assert (await api.call("GET", "/api/v1/runs/nothing"))[0] == 404


async def reject_an_approval(api: CheckedApi) -> None:
    run = await api.submit(HELLO_YAML + "approve: {message: Go?, inputs: {ticket: }}\n")
    await waiting(api, run["id"])
    await ask(api, "GET", f"/api/v1/runs/{run['id']}/why")
    await ask(api, "POST", f"/api/v1/runs/{run['id']}/approve", json={"task": "main", "reject": True, "comment": "no"})


async def deploy_and_roll_back(api: CheckedApi) -> None:
    one = "/api/v1/environments/review%2Fa"
    await ask(api, "PUT", one, json={})
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(HELLO_YAML + "deploys: review/a\n")
        await ask(api, "GET", f"/api/v1/runs/{run['id']}/changes?task=main")
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign)
        await api.ended(run["id"])
        again = await ask(api, "POST", f"{one}/rollback", json={"to": run["id"]})
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign)
        await api.ended(again["id"])
    await ask(api, "PUT", f"{one}/freeze", json={"reason": "Incident"})
    await ask(api, "GET", "/api/v1/environments")
    await ask(api, "DELETE", f"{one}/freeze")
    await ask(api, "POST", f"{one}/resume", json={"kinds": ["rollback"]})
    await ask(api, "GET", one)
    await ask(api, "DELETE", one)
    await remove_agent(api, agent.id)


async def remove_agent(api: CheckedApi, agent_id: str) -> None:
    """Remove an agent whose connection was closed. The master refuses until it has noticed that."""

    async def is_disconnected() -> bool:
        agents = await ask(api, "GET", "/api/v1/agents")
        return not any(agent["is_connected"] for agent in agents["items"] if agent["id"] == agent_id)

    await until(is_disconnected)
    await ask(api, "DELETE", f"/api/v1/agents/{agent_id}")


async def let_a_held_task_fail(api: CheckedApi) -> None:
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assign = await a_held_run(api, agent)
        await ask(api, "GET", f"/api/v1/runs/{assign.run_id}/why")
        await ask(api, "POST", f"/api/v1/runs/{assign.run_id}/resume", json={"task": "main", "fail": True})
        await agent.finish(assign)
    await remove_agent(api, agent.id)


async def open_a_shell(api: CheckedApi) -> None:
    async with an_agent(api, features=("shells",)) as (agent, _):
        shells = f"/api/v1/runs/{(await api.submit())['id']}/shells"
        await agent.accept(assign := await agent.receive(wire.Assign))
        body = {"task": "main", "step": "1", "command": ["ls"], "terminal": {"rows": 24, "columns": 80}}
        _, shell = await api.call("POST", shells, json=body)
        async with api.session.ws_connect(f"{api.url}{shells}/{shell['id']}"):
            assert (await agent.receive(wire.OpenShell)).command == ("ls",)
            api.exchanges.seen.add("GET /api/v1/runs/{id}/shells/{shell}")
        await agent.finish(assign)
        await ask(api, "GET", f"/api/v1/runs/{assign.run_id}")
    await remove_agent(api, agent.id)


async def look_at_artifacts(api: CheckedApi) -> None:
    run = f"/api/v1/runs/{await a_run_with(api, {'report': await store_bundle(api, {'index.html': b'hello'})})}"
    artifact = f"{run}/artifacts/main/report"
    for path in (f"{run}/artifacts", f"{run}/tests", artifact, f"{artifact}?as=tar", f"{artifact}?as=content"):
        await ask(api, "GET", path)
    await ask(api, "GET", f"{run}/problems")
    await ask(api, "GET", f"{run}/summaries?blocks=1")
    await ask(api, "GET", f"{artifact}/index.html", headers={"Range": "bytes=1-2"})
    async with api.session.get(f"{api.url}{artifact}?view=1", allow_redirects=False) as answer:
        await ask(api, "GET", answer.headers["Location"] + "index.html")
    await ask(api, "DELETE", artifact)
    await a_run_with(api, {}, caches={"pip": await store_bundle(api, {"wheel": b"1"})})
    await ask(api, "GET", "/api/v1/caches?pipeline=Hello&limit=1")
    await ask(api, "DELETE", "/api/v1/caches/Hello?key=pip")
    digest = hashlib.sha256(b"hello").hexdigest()
    await ask(api, "GET", "/api/v1/trees/limit")
    await ask(api, "POST", "/api/v1/trees/blocks/missing", json={"blocks": [{"digest": digest, "length": 5}]})
    await ask(api, "PUT", f"/api/v1/trees/blocks/{digest}", data=b"hello")


async def add_and_remove_a_user(api: CheckedApi) -> None:
    user = "/api/v1/users/grace"
    await ask(api, "PUT", user, json={"kind": "local"})
    await ask(api, "POST", f"{user}/invitation")
    await ask(api, "PUT", f"{user}/operator")
    await ask(api, "POST", f"{user}/link", json={"forge": "https://git.example.org", "account_id": "7", "login": "g"})
    await ask(api, "POST", f"{user}/rename", json={"name": "hopper"})
    await ask(api, "POST", "/api/v1/users/hopper/rename", json={"name": "grace"})
    await ask(api, "POST", f"{user}/unlink", json={"forge": "https://git.example.org"})
    await ask(api, "PUT", "/api/v1/members/grace", json={"role": "editor"})
    token = await ask(api, "POST", "/api/v1/tokens", json={"user": "grace", "role": "viewer", "age_s": 3600})
    for path in (
        "users",
        "members",
        "tokens",
        "tokens?user=grace&limit=1",
        "users/grace/dependents",
        "members/grace/dependents",
    ):
        await ask(api, "GET", f"/api/v1/{path}")
    for path in (f"/api/v1/tokens/{token['id']}", "/api/v1/members/grace", f"{user}/operator", user):
        await ask(api, "DELETE", path)


async def set_what_starts_and_tells(api: CheckedApi, receiver: str) -> None:
    await ask(api, "PUT", "/api/v1/notices/ops", json={"url": f"{receiver}/a", "on": ["always"], "secret": "a secret"})
    await ask(api, "GET", "/api/v1/notices")
    await ask(api, "POST", "/api/v1/notices/ops/test")
    await ask(api, "POST", "/api/v1/runs", data=AGAIN)
    schedule = {"action": "Hello", "schedule": {"cron": "* * * * *", "with": {}}}
    await ask(api, "PUT", "/api/v1/schedules/night", json=schedule)
    await ask(api, "POST", "/api/v1/takeovers/night", json={"kind": "schedule"})
    for path in (
        "schedules",
        "schedules/night",
        "stops",
        "schedules/night/fires",
        "schedules/night/source",
        "afters",
        "afters/Again",
    ):
        await ask(api, "GET", f"/api/v1/{path}")
    await ask(api, "GET", "/api/v1/crontab?cron=*/7+*+*+*+*&timezone=Europe/Berlin")
    for verb in ("pause", "resume", "run"):
        await ask(api, "POST", f"/api/v1/schedules/night/{verb}")
    backfill = {"from": "2026-01-01", "to": "2026-01-01", "only": "failed"}
    for dry_run in (True, False):
        await ask(api, "POST", "/api/v1/schedules/night/backfill", json=backfill | {"dry_run": dry_run})
    await ask(api, "DELETE", "/api/v1/schedules/night/backfill")
    await ask(api, "GET", "/api/v1/schedules/night/days?limit=2")
    await ask(api, "GET", "/api/v1/schedules/night/runs?limit=2")
    webhook = await ask(api, "PUT", "/api/v1/webhooks/push", json={"action": "Hello", "when": {"ref": ["main"]}})
    for ref in ("main", "other"):
        body = json.dumps({"ref": ref}).encode()
        digest = hmac.new(webhook["secret"].encode(), body, hashlib.sha256).hexdigest()
        headers = {"X-Hub-Signature-256": f"sha256={digest}"}
        await ask(api, "POST", "/hooks/push", data=body, headers=headers)
    await ask(api, "GET", "/api/v1/webhooks")
    await ask(api, "GET", "/api/v1/webhooks/push")
    await ask(api, "GET", "/api/v1/webhooks/push/source")
    await ask(api, "PUT", "/api/v1/queues/fast", json={"priority": 5, "placing": "pack"})
    await ask(api, "GET", "/api/v1/queues")
    await ask(api, "PUT", "/api/v1/projects/spare", json={"is_public": False, "quota": {"runs": 5, "gpus": None}})
    await ask(api, "GET", "/api/v1/projects")
    await ask(api, "PUT", "/api/v1/secrets/db", json={"value": "hunter2", "agents": ["zone=prod"]})
    await ask(api, "GET", "/api/v1/secrets")
    await ask(api, "GET", "/api/v1/secrets/db")
    await ask(api, "POST", "/api/v1/secrets/rotate")
    await ask(api, "PUT", "/api/v1/registries/ghcr.io", json={"username": "ada", "password": "hunter2"})
    await ask(api, "PUT", "/api/v1/registries/ghcr.io/source", json={"username": "ada", "source": "env:PATH"})
    await ask(api, "GET", "/api/v1/registries")
    await ask(api, "PUT", "/api/v1/retention/Hello", json={"age_s": 60.0, "runs_max": 10})
    await ask(api, "GET", "/api/v1/retention")


async def look_at_a_repository(api: CheckedApi, plain: Api) -> None:
    repository_id = await a_repository(plain, "seen")
    move = RefSpan(ref="refs/heads/moved", before="a" * 40, after="b" * 40)
    await plain.master.context.replica.propose(NoteMoves(repository_id=repository_id, moves=(move,)))
    await ask(api, "POST", "/api/v1/repositories/seen/renew", json={"branch": "moved"})
    run_id = await a_run_of(plain, a_push(repository="seen"), HELLO_YAML)
    await a_run_of(plain, replace(a_pull_request(), repository="seen"), HELLO_YAML)
    shown = await ask(api, "GET", "/api/v1/repositories/seen?branch=main")
    await ask(api, "GET", shown["head"]["badge"]["path"])
    for path in ("", "/seen/heads", "/seen/heads?kind=pull_request", "/seen/deliveries?limit=1"):
        await ask(api, "GET", f"/api/v1/repositories{path}")
    for path in ("runs?repository=seen&event=push", f"runs/{run_id}/source"):
        await ask(api, "GET", f"/api/v1/{path}")


async def run_and_read(api: CheckedApi, run_id: str) -> None:
    await api.ended(run_id)
    run = f"/api/v1/runs/{run_id}"
    for path in (
        run,
        f"{run}/plan",
        f"{run}/source",
        f"{run}/why",
        f"{run}/events",
        f"{run}/notices",
        "/api/v1/runs",
        "/api/v1/afters",
    ):
        await ask(api, "GET", path)
    for media in ("text/plain", "application/octet-stream", "application/x-ndjson", "text/event-stream"):
        await ask(api, "GET", f"{run}/logs", headers={"Accept": media})
    await ask(api, "GET", f"{run}/logs?by=line", headers={"Accept": "application/x-ndjson"})
    await ask(api, "GET", "/api/v1/logs?grep=hello")
    await ask(api, "GET", "/api/v1/runs?state=failed,lost&started_by=api&name_part=a&owner=a&queue=a&since=0&until=1")
    await ask(api, "GET", "/api/v1/pipelines?name=Hello&last=3")
    await ask(api, "GET", "/api/v1/statistics?name_part=ell&last=3")
    await ask(api, "GET", "/api/v1/statistics/Hello")
    await ask(api, "POST", f"{run}/pin")
    await ask(api, "POST", f"{run}/unpin")
    await ask(api, "GET", f"{run}/retry?from=main")
    again = await ask(api, "POST", f"{run}/retry", json={"from": "main"})
    await api.ended(again["id"])
    script = await ask(api, "POST", "/api/v1/scripts", json=SCRIPT)
    await api.ended(script["id"])
    await ask(api, "POST", "/api/v1/runs/batch", json={"action": "Hello", "runs": [{}, {"with": {}}]})


async def look_after_the_cluster(api: CheckedApi, agent_id: str) -> None:
    waits = await api.submit(HELLO_YAML + "agent: nowhere\n")
    await ask(api, "POST", f"/api/v1/runs/{waits['id']}/priority", json={"priority": 5})
    await ask(api, "POST", f"/api/v1/runs/{waits['id']}/cancel")
    await api.ended(waits["id"])
    await ask(api, "DELETE", f"/api/v1/runs/{waits['id']}")
    await ask(api, "DELETE", f"/api/v1/agents/{agent_id}?force=1")
    cluster = await ask(api, "GET", "/api/v1/cluster")
    await ask(api, "GET", "/api/v1/cluster/snapshot")
    await ask(api, "GET", f"/api/v1/cluster/backup/output/{wire.new_id()}")
    await ask(api, "GET", f"/api/v1/cluster/backup/blocks/{'0' * 64}")
    await ask(api, "GET", "/api/v1/audit?since=0&outcome=done&limit=500")
    await ask(api, "GET", "/api/v1/strictness")
    await ask(api, "POST", "/api/v1/cluster/confirm")
    await ask(api, "POST", "/api/v1/cluster/backup/complete")
    await ask(api, "POST", "/api/v1/cluster/transfer", json={"master": cluster["node"]})
    # Not a member, as if already removed.
    await ask(api, "POST", "/api/v1/cluster/remove", json={"master": wire.new_id()})
    await ask(api, "POST", "/api/v1/session/links", json={"path": "/runs"})
    await ask(api, "POST", "/api/v1/session", json={"token": TOKEN})
    await ask(api, "GET", "/api/v1/session")
    await ask(api, "DELETE", "/api/v1/session")
    for path in ("/livez", "/readyz", "/metrics", "/openapi.json", DISCOVERY_PATH, KEYS_PATH):
        await ask(api, "GET", path)


async def log_in_as_a_user(api: CheckedApi, plain: Api) -> None:
    await a_person(plain, "lena")
    await ask(api, "GET", "/api/v1/session/options")
    await ask(api, "POST", "/api/v1/session/token", json={"user": "lena", "password": PASSWORD})
    asked = await ask(api, "POST", "/api/v1/device-logins", json={})
    async with a_browser(api.url) as unchecked:
        browser = CheckedApi(unchecked.session, api.url)
        browser.exchanges = api.exchanges
        await ask(browser, "POST", "/api/v1/session", json={"code": await an_invitation(plain, "lena")})
        await ask(browser, "PUT", "/api/v1/session/password", json={"password": PASSWORD})
        await ask(browser, "GET", f"/api/v1/device-logins/{asked['code']}")
        await ask(browser, "POST", f"/api/v1/device-logins/{asked['code']}/confirm")
    await ask(api, "POST", "/api/v1/device-logins/token", json={"secret": asked["secret"]})


async def forget(api: CheckedApi) -> None:
    removed = await ask(api, "DELETE", "/api/v1/actions/Hello")
    assert {user["kind"] for user in removed["used_by"]} == {"schedule", "webhook"}
    for path in (
        "schedules/night",
        "webhooks/push",
        "afters/Again",
        "notices/ops",
        "queues/fast",
        "projects/spare",
        "retention/Hello",
        "secrets/db",
        "registries/ghcr.io",
    ):
        await ask(api, "DELETE", f"/api/v1/{path}")


async def test_openapi_schemas_are_valid_json_schemas(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, document = await api.call("GET", "/openapi.json")
    for schema in document["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)
    validate_openapi(document)
    titles = [schema.get("title", name) for name, schema in document["components"]["schemas"].items()]
    assert len(set(titles)) == len(titles), "generators of clients name their classes after the titles"
    references = set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(document)))
    assert references <= document["components"]["schemas"].keys()

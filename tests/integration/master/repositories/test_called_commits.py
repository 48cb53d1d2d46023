"""Calls of files in other repositories, which are on real Git servers."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pistage import wire
from pistage.background import running
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.definition import build_plan, lint_pipeline
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.model import State
from pistage.core.repositories.settings import Forge, ForgeKind, ForgeLogin, Repository
from pistage.errors import PistageError
from pistage.master.repositories.forges.interface import ForgeLocation
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.repositories import comment_queries, repository_queries
from pistage.wire.git import GitRemote
from pistage.wire.secrets import SECRETS_PATH, SecretsRequest
from pistage.wire.stored_files import pack_fields
from tests.support.chaos.cluster import until
from tests.support.git.server import GitServer, WorkingTree, a_git_server
from tests.support.git.watched import FILE, FakeForge, Watched, a_watched
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.users import a_user, propose

LIB, STEP, LOGIN = ".pistage/lib/test.yaml", ".pistage/lib/step.yaml", ("user", "password")
NIGHTLY = pytest.mark.nightly("tests/integration/master/repositories/test_called_commits.py")
ON = "on: {push: true, pull_request: true, manual: true}\n"


def call(ref: str = "main", repository: str = "org/a", file: str = "lib/test.yaml") -> str:
    return f"{{call: {{repository: {repository}, file: {file}, ref: '{ref}'}}}}"


def a_caller(*tasks: str) -> str:
    return "name: CI\nimage: alpine\ntasks:\n" + "".join(f"  t{at}: {one}\n" for at, one in enumerate(tasks))


def a_step(script: str) -> str:
    return f"image: alpine\nrun: {script}\n"


@dataclass
class Shop:
    """The calling repository, and `org/a` and `org/b` on a second server."""

    caller: Watched
    server: GitServer
    a: WorkingTree
    b: WorkingTree
    is_down: bool = False

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        url = repository.settings.url
        if self.is_down and repository.id != self.caller.id:
            url = url.replace("http:", "https:")  # the server does not speak TLS
        return GitRemote(url=url, username=LOGIN[0], password=LOGIN[1])

    async def at_forge(self, repository: StoredRepository) -> FakeForge | None:
        return self.caller.forge if repository.settings.forge else None

    async def post(self, route: str, **body: Any) -> tuple[int, Any]:
        return await self.caller.api.call("POST", f"/api/v1/{route}", json=body)


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    make_key_file(key := tmp_path / "key")
    async with a_git_server(tmp_path / "org") as server, a_watched(tmp_path, cluster_key_file=key) as caller:
        made = Shop(caller, server, server.repository("a"), server.repository("b"))
        context = caller.api.master.context
        context.remotes.remote_of, context.remotes.at_forge = made.remote_of, made.at_forge
        for name, tree in {"a": made.a, "b": made.b}.items():
            tree.commit({LIB: a_caller("{call: ./step.yaml}", "{dep: ./step.yaml}"), STEP: a_step(f"{name}1")})
            tree.git("tag", "-a", "-m", "First", "v1")
            settings = Repository(url=f"{server.url}/{name}", untrusted_branches=("bot/*",))
            about = {"project": "default", "owner": "cluster", "id": wire.new_id(), "name": f"org/{name}"}
            await propose(caller.api, c.PutRepository(**about, repository=settings))
            await context.watcher.look_now(about["id"])
        yield made


async def test_each_ref_is_pinned_and_a_retry_keeps_the_pins(shop: Shop) -> None:
    api, second = shop.caller.api, shop.a.commit({STEP: a_step("a2")})
    text = a_caller(call("v1"), call(), call("v1", "org/b"), "{call: ./lib/step.yaml}")
    shop.caller.tree.commit({FILE: ON + text, STEP: a_step("own")})
    await shop.caller.look()
    ((run_id,),) = await shop.caller.rows("SELECT id FROM run")
    third = shop.a.commit({STEP: a_step("a3")})
    await shop.post(f"runs/{run_id}/cancel")
    _, retry = await shop.post(f"runs/{run_id}/retry")
    _, manual = await shop.post("repositories/shop%2Fprices/runs", pipeline="CI")
    for one, commit, script in ((run_id, second, "a2"), (retry["id"], second, "a2"), (manual["id"], third, "a3")):
        _, run = await api.call("GET", f"/api/v1/runs/{one}")
        assert run["called_commits"]["org/a@main:lib/test.yaml"] == commit
        async with api.master.context.replica.reader.snapshot() as snapshot:
            plan = await run_queries.plan_of(snapshot, one)
        scripts = [step.script for task in plan.tasks for step in task.steps() if step.script]
        assert scripts == ["a1", "a1", script, script, "b1", "b1", "own"]


async def test_invalid_remote_calls_are_refused_with_the_reason(shop: Shop) -> None:
    shop.a.git("switch", "-c", "bot/x")
    merged, _, of_bot, of_fork = (shop.a.commit() for _ in range(4))
    shop.a.git("switch", "main")
    for ref in ("pull/1/head", f"heads/gh-readonly-queue/main/pr-1-{merged}"):
        shop.a.git("update-ref", f"refs/{ref}", of_fork)
    shop.a.git("branch", "-f", "bot/x", of_bot)
    shop.a.git("merge", "--no-ff", "-m", "Merge", f"{of_bot}~")
    shop.a.git("branch", "v1")
    shop.b.commit({".pistage/loop.yaml": a_caller(call(file="loop.yaml"))})
    earlier = shop.a.commit({".pistage/ship.yaml": a_caller("{run: x, deploys: production}")})
    shop.a.commit({".pistage/loop.yaml": a_caller(call("main", "org/b", "loop.yaml"))})
    refusals = {
        **{call(one): "not on its default branch" for one in (merged, of_bot, of_fork)},
        call("refs/pull/1/head"): "no such branch",
        call("bot/x"): "untrusted",
        call("v1"): "write refs/heads/v1 or refs/tags/v1",
        call("{{ .x }}"): "has a template",
        call(repository="org/c"): "pistage repo add",
        call(file="../x.yaml"): "no pipeline file",
        call(file="loop.yaml"): "circular",
        call(file="ship.yaml"): "full commit ID",
        call() + "\n  twin: {call: 'org/a@main:lib/test.yaml'}": "an action and a file",
    }
    for task, reason in refusals.items():
        status, answer = await shop.post("runs", definition=a_caller(task))
        assert status == 422 and reason in str(answer), (task, answer)
    assert "at most 10" in str(await shop.post("plan", definition=a_caller(*(call(str(n), "c") for n in range(11)))))
    assert (await shop.post("runs/batch", definition=a_caller(call("refs/tags/v1")), runs=[{}, {}]))[0] == 201
    shop.caller.tree.commit({FILE: ON + a_caller(call(earlier, file="ship.yaml"))})
    assert [plan.refusal for plan in await shop.caller.look()] == [""] * 3


async def test_a_repository_that_outlasts_its_owners_role_calls_none_that_has_stopped(shop: Shop, monkeypatch) -> None:
    async def fetch_location(_: str = "") -> ForgeLocation:
        return ForgeLocation(id=caller.forge.id, organization_id="5")

    async def refusal_of_push(repository: str) -> str:
        caller.tree.commit({FILE: ON + a_caller(call(repository=repository)), "count": wire.new_id()})
        (plan,) = await caller.look()
        return plan.refusal

    async def take_over(name: str, owner: str) -> None:
        await propose(caller.api, c.TakeOver(project="default", owner=owner, owned_kind="repository", name=name))

    caller, roles = shop.caller, {"default": Role.ADMIN}
    monkeypatch.setattr(caller.forge, "fetch_location", fetch_location)
    login = ForgeLogin(client_id="c", groups={"shop": Role.ADMIN}, organization_ids={"shop": "5"})
    forge = Forge(kind=ForgeKind.GITEA, url=caller.server.url, login=login)
    await propose(caller.api, c.PutForge(project="default", owner="cluster", name="git", forge=forge))
    lead = {"subject": f"{forge.url} 1", "name": "lead", "groups": ("shop",), "is_operator": False}
    await propose(caller.api, c.SyncSsoUser(**lead, roles=roles))
    for name in ("shop/prices", "org/a"):
        await take_over(name, "lead")
    assert await refusal_of_push("org/a") == ""
    await propose(caller.api, c.SyncSsoUser(**lead, roles={}))  # like a lapse, this leaves the groups without a role
    assert "it has stopped" in await refusal_of_push("org/a")
    assert await refusal_of_push("org/b") == ""
    await take_over("shop/prices", "cluster")  # who vouches for what it calls
    assert await refusal_of_push("org/a") == ""


async def gets_secret(shop: Shop, agent: FakeAgent) -> tuple[str, bool]:
    assign, api = await agent.receive(wire.Assign), shop.caller.api
    asked = pack_fields(SecretsRequest(attempt_id=assign.attempt_id, fence=assign.fence, incarnation="i1"))
    async with api.session.post(api.url + SECRETS_PATH, data=asked) as answer:
        assert answer.status in {200, 403}
    await agent.accept(assign)
    await agent.finish(assign)
    return assign.task.name.partition("/")[0], answer.ok


async def test_only_a_call_by_commit_id_gets_the_callers_bound_secret(shop: Shop) -> None:
    for name, repository in {"own": "shop/prices", "other": "org/a"}.items():
        await shop.caller.api.call(
            "PUT", f"/api/v1/secrets/{name}", json={"value": "a value", "repositories": [repository]}
        )
    fixed = shop.a.commit({LIB: a_step("x") + "secrets: {S: own}", STEP: a_step("x") + "secrets: {S: other}"})
    outer = shop.b.commit({LIB: a_caller(call(fixed)), STEP: a_caller(call())})
    expected = {
        call(): False,
        call(fixed): True,
        call(fixed, file="lib/step.yaml"): False,
        call("main", "org/b"): False,
        call(outer, "org/b"): True,
        call(outer, "org/b", "lib/step.yaml"): False,
        "{run: x, secrets: {S: own}}": True,
    }
    tasks = (f"{one[:-1]}, needs: t{at - 1}}}" if at else one for at, one in enumerate(expected))
    shop.caller.tree.commit({FILE: ON + a_caller(*tasks)})
    assert [plan.refusal for plan in await shop.caller.look()] == [""]
    async with an_agent(shop.caller.api, **FEATURES) as (agent, _), running(agent.beat(0.1)):
        for at, is_given in enumerate(expected.values()):
            assert await gets_secret(shop, agent) == (f"t{at}", is_given)


@NIGHTLY
@pytest.mark.parametrize("is_fixed", [False, True])
async def test_items_made_during_the_run_are_guarded_too(shop: Shop, is_fixed: bool) -> None:
    api = shop.caller.api
    await api.call("PUT", "/api/v1/secrets/own", json={"value": "a value", "repositories": ["shop/prices"]})
    fixed = shop.a.commit({LIB: a_step("x") + "secrets: {S: own}"})
    items = f", max_parallel: 1, matrix: {{n: {list(range(101))}}}}}"
    shop.caller.tree.commit({FILE: ON + a_caller(call(fixed if is_fixed else "main")[:-1] + items)})
    await shop.caller.look()
    async with an_agent(api, **FEATURES) as (agent, _), running(agent.beat(0.1)):
        assert await gets_secret(shop, agent) == ("t0:0", is_fixed)


async def test_an_approval_releases_no_secret_to_a_called_branch(shop: Shop) -> None:
    api = shop.caller.api
    bob = await a_user(api, "bob", default="runner")
    await api.call("PUT", "/api/v1/secrets/key", json={"value": "a value", "approved_by": ["bob"]})
    fixed = shop.a.commit({LIB: a_caller("{run: x, secrets: {S: key}, approve: {by: [bob]}}")})
    async with an_agent(api, **FEATURES) as (agent, _), running(agent.beat(0.1)):
        for ref in ("main", fixed):
            run_id = (await api.submit(a_caller(call(ref))))["id"]
            await waiting(bob, run_id)
            await decide(bob, run_id, "t0/t0")
            assert await gets_secret(shop, agent) == ("t0", ref == fixed)


async def test_private_file_is_refused_where_outsiders_see_the_run(shop: Shop) -> None:
    caller, text, refused = shop.caller, a_caller(call()), "no public repository of this name"
    assert (await shop.post("runs", definition=text, untrusted=True))[0] == 201
    shop.server.login = LOGIN
    assert (await shop.post("plan", definition=text))[0] == 200
    for one in (text, a_caller(call(repository="org/c"))):
        assert refused in str(await shop.post("runs", definition=one, untrusted=True))
    caller.tree.commit({FILE: ON + text})
    assert refused in (await caller.look())[-1].refusal
    caller.server.login = LOGIN
    caller.tree.git("update-ref", "refs/pull/1/head", commit := caller.tree.commit())
    caller.forge.open(1, "topic", commit, is_fork=True)
    assert {plan.git.is_of_fork: refused in plan.refusal for plan in await caller.look()} == {True: True, False: False}
    await caller.api.call("PUT", "/api/v1/projects/default", json={"is_public": True})
    assert refused in str(await shop.post("runs", definition=text))


@pytest.mark.parametrize("task", ["{run: x, needs: hush}", "{run: hush, queue_timeout: 1s}"])
async def test_statuses_and_comments_do_not_quote_a_private_file(shop: Shop, task: str) -> None:
    caller = shop.caller
    shop.server.login = caller.server.login = LOGIN
    shop.a.commit({LIB: f"image: alpine\ntasks: {{hushed: {task}}}"})
    caller.tree.git("switch", "-c", "topic")
    commit = caller.tree.commit({FILE: ON + a_caller(call())})
    await caller.look()
    await until(lambda: any(one.state == "failure" for one in caller.forge.statuses), 60)
    ((run_id, reason),) = await caller.rows("SELECT id, reason FROM run")
    assert "hush" in reason and "hush" not in str(caller.forge.statuses)
    caller.forge.open(1, "topic", commit)
    async with caller.api.master.context.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.with_id(snapshot, caller.id)
        run = SimpleNamespace(id=run_id, state=State.FAILED, file=FILE, is_debugged=False)
        shown = await comment_queries._commented(snapshot, run, repository, caller.forge.pull_requests[1].about, commit)
    assert (shown.reason, shown.has_details) == ("", False)


async def test_a_webhook_shows_no_private_file_to_its_sender(shop: Shop) -> None:
    api, shop.server.login = shop.caller.api, LOGIN
    await put(api, definition=a_caller(call()), inputs={}, untrusted={"fork": True})
    assert [(await send(api, {"fork": is_fork}))[0] for is_fork in (False, True)] == [201, 422]
    shop.a.commit({LIB: a_caller("{run: x, needs: hush}")})
    status, answer = await send(api, {"fork": False, "again": True})
    assert status == 422 and "hush" not in str(answer)


async def test_a_push_waits_for_the_called_repository(shop: Shop) -> None:
    shop.is_down = True
    shop.caller.tree.commit({FILE: ON + a_caller(call(), call("main", "shop/prices")), LIB: a_step("own")})
    with pytest.raises(PistageError, match="called repository org/a"):
        await shop.caller.look()
    assert (await shop.post("runs", definition=a_caller(call())))[0] == 503
    shop.is_down = False
    assert [plan.refusal for plan in await shop.caller.look()] == [""]


@NIGHTLY
async def test_a_schedule_follows_a_moved_ref_and_fails_in_an_outage(shop: Shop) -> None:
    async def until_planned(text: str) -> None:
        await until(lambda: shop.caller.rows(f"SELECT 1 FROM run WHERE instr(plan, '{text}')"), 60)

    text = a_caller(call()) + "schedule: {cron: '*/10 * * * * *', overlap: cancel-old}"
    status, answer = await shop.post("runs", definition=text)
    assert status == 201, str(answer)
    for _ in range(2):
        await until_planned(shop.a.commit())
    shop.is_down = True
    await until_planned("cannot be called")


def test_without_a_server_lint_warns_and_planning_is_refused() -> None:
    text = a_caller(call(), "{run: x, needs: t0, files: [t0.rows], env: {N: '{{ .needs.t0.outputs.n }}'}}")
    assert [(one.severity, one.code) for one in lint_pipeline(text, actions=None).findings] == [
        ("warning", "unknown-file")
    ]
    with pytest.raises(PistageError, match="only a server reads"):
        build_plan(text, actions=lambda _: None)


async def test_a_called_task_has_the_concurrency_group_of_its_own_pipeline(shop: Shop) -> None:
    limited = a_caller("{run: x, concurrency: 1}").replace("CI", "Job")
    await shop.caller.api.call("PUT", "/api/v1/actions/Job", data=limited)
    shop.a.commit({LIB: limited})
    shop.caller.tree.commit({FILE: ON + a_caller("{call: Job}", call(), "{call: ./lib/test.yaml}"), LIB: limited})
    await shop.caller.look()
    ((run_id,),) = await shop.caller.rows("SELECT id FROM run")
    async with shop.caller.api.master.context.replica.reader.snapshot() as snapshot:
        groups = [one.concurrency.group for one in (await run_queries.plan_of(snapshot, run_id)).tasks if not one.call]
    assert groups == ["Job/t0", "org/a/Job/t0", "shop/prices/Job/t0"]


@pytest.mark.parametrize("status", [302, 403, 404, 429, 500])
async def test_an_unclear_answer_about_visibility_reveals_no_file(shop: Shop, status: int) -> None:
    caller, text = shop.caller, a_caller(call())
    shop.server.login = caller.server.login = LOGIN
    shop.server.denial = status
    assert (await shop.post("runs", definition=text, untrusted=True))[0] == (503 if status >= 429 else 422)
    shop.server.denial, caller.server.denial = 401, status
    caller.tree.commit({FILE: ON + text})
    if status >= 429:
        with pytest.raises(PistageError, match="cannot be read"):
            await caller.look()
    else:  # only 404 shows that the caller is private too
        assert ["no public repository" in plan.refusal for plan in await caller.look()] == [status != 404]


@pytest.mark.parametrize("is_down", [False, True])
async def test_a_fork_calls_a_public_file_untrusted_and_does_not_block_the_poll(shop: Shop, is_down: bool) -> None:
    caller, shop.is_down = shop.caller, is_down
    caller.tree.git("update-ref", "refs/pull/1/head", commit := caller.tree.commit({FILE: ON + a_caller(call())}))
    caller.tree.git("reset", "--hard", "HEAD~")
    caller.forge.open(1, "topic", commit, is_fork=True)
    assert ["cannot be called" in plan.refusal for plan in await caller.look()] == [is_down]
    assert [tuple(row) for row in await caller.rows("SELECT is_untrusted FROM run")] == [(1,)]

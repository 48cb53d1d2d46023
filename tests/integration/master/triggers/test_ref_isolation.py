"""Tests that the runs of one branch, pull request or fork cannot affect those of another, with a real master.

They cover approvals, caches, concurrency groups, `after` triggers (downstream pipelines) and notifications. A ref is a
branch, tag or pull request.
"""

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.definition import build_plan
from pistage.core.features import Feature
from pistage.core.plans.build_storage import LAYERS_KEY
from pistage.core.plans.git import GitFacts
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.settings import ForkRule
from pistage.importers.github.runner import runner_steps
from pistage.master.planning.planner import predefined_action
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries.repositories import repository_queries
from pistage.wire.stored_files import CacheRequest, FoundCache, FoundLayers, LayersRequest, pack_fields, unpack_fields
from tests.support.master.approvals import decide, waiting
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.triggers.outcomes import see_through
from tests.support.master.users import a_user, propose

CI = "name: CI\nimage: busybox\nrun: x\nretry: 0\n"
EAGER = """\
name: CI
image: busybox
notify: {url: 'http://127.0.0.1:9/', on: [always, approval]}
uses:
  approval: {run: x}
  skipped: {run: x, when: 1 == 2}
  next: {needs: skipped, run: x}
  always: {when: always, run: x}
  last: {needs: always, run: x}
  repair: {needs: approval, when: failure, run: x}
"""
CACHED = CI + "cache: {paths: [tools], key: k}\n"
FORK = a_pull_request(is_fork=True)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(key := tmp_path / "key")
    async with a_master(tmp_path / "master", notice_allow=["127.0.0.0/8"], cluster_key_file=key) as api:
        await a_repository(api)
        yield api


async def states(api: Api, *run_ids: str) -> list[str]:
    return [(await api.run(run_id))["state"] for run_id in run_ids]


async def move(api: Api, ref: str, before: str, after: str = "", *runs: c.FileRun) -> None:
    async with api.master.context.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.named(snapshot, "default", NAME)
    moves = (c.HeadMove(ref=ref, before=before, after=after, runs=runs),)
    await propose(api, c.MoveHeads(repository_id=repository.id, fence=repository.fence, cause="a test", moves=moves))


async def retry(api: Api, run_id: str) -> str:
    return str((await api.call("POST", f"/api/v1/runs/{run_id}/retry"))[1]["id"])


@pytest.mark.parametrize("end", ["rejected", "expired", "task cancelled", "run cancelled"])
async def test_fork_run_does_nothing_without_approval(api: Api, end: str) -> None:
    run_id = await a_run_of(api, FORK, EAGER)
    run = await api.run(run_id)
    assert run["awaits_approval"] == ["approval-2"]
    assert {task["state"] for task in run["tasks"]} == {"pending", "skipped"}
    assert FORK.commit in (await waiting(api, run_id))["message"]
    for page in ("why", "plan", "source"):
        assert (await api.call("GET", f"/api/v1/runs/{run_id}/{page}"))[0] == 200
    if end == "rejected":
        await decide(api, run_id, "approval-2", reject=True)
    elif end == "expired":
        replica = api.master.context.replica
        late = replica.now_ms() + round(1000 * limits.APPROVAL_TIMEOUT_DEFAULT_S) + 1
        await replica.propose(c.ExpireApprovals(at=late, tasks=((run_id, 0),)))
    else:
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel" + "?task=approval-2" * (end == "task cancelled"))
    run = await api.run(run_id)
    assert (run["state"], run["notices"]) == ("cancelled", [])
    assert {task["state"] for task in run["tasks"]} == {"cancelled", "skipped"}
    assert (await waiting(api, await retry(api, run_id)))["task"] == "approval-2"


async def test_broken_pipeline_file_of_a_fork_sends_no_notification(api: Api) -> None:
    plan = replace(build_plan(EAGER, actions=predefined_action).plan, git=FORK).refused("it is broken")
    run = c.FileRun(run_id=wire.new_id(), plan=plan, source=EAGER)
    await move(api, FORK.ref, "", FORK.commit, run)
    shown = await api.run(run.run_id)
    assert (shown["state"], shown["notices"]) == ("failed", [])


async def test_one_approval_covers_all_pipelines_of_that_commit_only(api: Api) -> None:
    files = [await a_run_of(api, FORK, CI.replace("CI", name)) for name in ("CI", "Docs")]
    elsewhere = await a_run_of(api, a_pull_request(2, is_fork=True), CI)
    assert (await decide(api, files[0], "approval"))[0] == 200
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assert {await see_through(agent), await see_through(agent)} == set(files)
    assert await states(api, *files) == ["succeeded"] * 2
    newer = await a_run_of(api, replace(FORK, commit="c" * 40), CI)
    _, page = await api.call("GET", "/api/v1/approvals")
    assert {one["run_id"] for one in page["items"]} == {elsewhere, newer}


async def test_a_fork_stays_untrusted_after_its_approval_and_in_a_retry(api: Api) -> None:
    author, viewer, ada = [
        await a_user(api, name, default=role) for name, role in (("bob", "admin"), ("vi", "viewer"), ("ada", "runner"))
    ]
    run_id = await a_run_of(api, FORK, CI)
    assert [(await decide(who, run_id, "approval"))[0] for who in (author, viewer, api, ada)] == [403, 403, 403, 200]
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assert await see_through(agent) == run_id
        again = await retry(api, run_id)
        assert await see_through(agent) == again
    for run in (await api.run(run_id), await api.run(again)):
        assert (run["is_untrusted"], run["tasks"][0]["approval"]["decided_by"]) == (True, "ada")


async def test_repository_can_run_forks_without_approval(api: Api) -> None:
    await a_repository(api, "open", forks=ForkRule.RUN)
    run = await api.run(await a_run_of(api, replace(FORK, repository="open"), CI))
    assert (run["is_untrusted"], [task["state"] for task in run["tasks"]]) == (True, ["queued"])


async def test_user_who_added_the_repository_can_approve_but_the_pusher_cannot(api: Api) -> None:
    ada, bob = [await a_user(api, name, default="admin") for name in ("ada", "bob")]
    async with api.master.context.replica.reader.snapshot() as snapshot:
        known = await repository_queries.named(snapshot, "default", NAME)
    await propose(api, c.PutRepository(id="", project="default", owner="ada", name=NAME, repository=known.settings))
    run_id = await a_run_of(api, a_push(sender="Bob"), CI + "approve: true\n")
    assert (await waiting(api, run_id))["owner"] == "ada"
    assert [(await decide(who, run_id))[0] for who in (bob, ada)] == [403, 200]


async def test_newer_commit_or_closing_cancels_pull_request_runs(api: Api) -> None:
    def pushed(branch: str, digit: str, number: int | None) -> GitFacts:
        return a_push(branch, digit * 40, pull_request=number and a_pull_request(number).pull_request)

    spared = [await a_run_of(api, git, CI) for git in (pushed("main", "1", 1), pushed("plain", "1", None))]
    spared += [await a_run_of(api, git, CI) for git in (pushed("main", "2", 1), pushed("plain", "2", None))]
    spared += [await a_run_of(api, a_pull_request(2), CI)]
    older = [await a_run_of(api, git, CI) for git in (a_pull_request(1, "1" * 40), pushed("topic", "1", 1))]
    newer = [await a_run_of(api, git, CI) for git in (pushed("topic", "2", 1), a_pull_request(1, "2" * 40))]
    await move(api, "refs/heads/topic", "2" * 40, "3" * 40)  # the change triggers no pipeline file
    assert await states(api, *older, *newer) == ["cancelled", "cancelled", "queued", "queued"]
    assert "pull request 1 has a newer commit" in (await api.run(older[0]))["reason"]
    await move(api, "refs/pull/1", "2" * 40)
    assert [(await api.run(run_id))["reason"] for run_id in newer] == ["", "pull request 1 was closed"]
    await move(api, "refs/heads/topic", "3" * 40)
    assert (await api.run(newer[0]))["reason"] == "branch topic was deleted"
    assert set(await states(api, *spared)) == {"queued"}


async def test_concurrency_group_cancels_only_runs_of_the_same_ref(api: Api) -> None:
    text = CI + "concurrency: {group: a/b, overflow: cancel-old}\n"
    older, topic, fork = [await a_run_of(api, git, text) for git in (a_push(), a_push("topic"), FORK)]
    submitted = (await api.submit(text.replace("CI", f"{NAME}/CI")))["id"]
    assert await states(api, older, topic, fork, submitted) == ["queued"] * 4
    newer = await a_run_of(api, a_push(commit="c" * 40), text)
    assert await states(api, older, topic, fork, submitted) == ["cancelled", *["queued"] * 3]
    assert {(await api.run(one))["concurrency"]["group"] for one in (newer, fork)} == {"a/b"}
    await decide(api, fork, "approval")
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assert {(await agent.receive(wire.Assign)).run_id for _ in range(3)} == {topic, fork, submitted}
        assert "concurrency group a/b" in (await api.run(newer))["tasks"][0]["waiting"]


async def swap_cache(api: Api, agent: FakeAgent, name: str, key: str = "k") -> str | None:
    """Complete the next task, which stores a cache called `name`.

    Return the name of the cache that the task started with.
    """
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    about = {"attempt_id": assign.attempt_id, "fence": assign.fence}
    wanted = pack_fields(CacheRequest(**about, key=key, files_hash="p:"))
    async with api.session.post(f"{api.url}/agent/v1/caches/find", data=wanted) as answer:
        found = unpack_fields(FoundCache, await answer.read()).bundle if answer.ok else None
    bundle = name.ljust(32).encode().hex()
    await agent.report(c.CacheStored(**about, at=1, key=key, files_hash="p:", bundle=bundle, files=1, size=1))
    await agent.finish(assign)
    return found and bytes.fromhex(found).decode().strip()


async def test_cache_falls_back_from_the_ref_to_the_default_branch(api: Api) -> None:
    async def refs(query: str = "") -> list[str | None]:
        return [one["ref"] for one in (await api.call("GET", f"/api/v1/caches{query}"))[1]["items"]]

    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        for git, name, found in (
            (a_push("early"), "early", None),
            (a_push(), "main", None),
            (a_push("topic"), "topic", "main"),
            (a_pull_request(2, branch="main"), "request", "main"),
            (a_pull_request(1, branch="main", is_fork=True), "fork", "main"),
            (None, "submitted", None),
            (a_push(commit="c" * 40), "main", "main"),
            (a_push("topic", "c" * 40), "topic", "topic"),
        ):
            if git is None:
                await api.submit(CACHED.replace("CI", f"{NAME}/CI"))
            elif (run_id := await a_run_of(api, git, CACHED)) and git.is_of_fork:
                await decide(api, run_id, "approval")
            assert await swap_cache(api, agent, name) == found
        await a_run_of(api, a_push("topic", "d" * 40), CACHED)
        await move(api, "refs/heads/topic", "d" * 40)
        assert await swap_cache(api, agent, "too late") == "main"
    await move(api, "refs/pull/1", FORK.commit)
    assert await refs() == [None, "refs/heads/early", "refs/heads/main", "refs/pull/2"]
    removed = await api.call("DELETE", "/api/v1/caches/shop%2Fprices%2FCI?ref=refs/pull/2")
    assert removed == (200, {"removed": 1})
    assert await refs(f"?repository={NAME}") == ["refs/heads/early", "refs/heads/main"]
    await propose(api, c.DeleteRepository(project="default", name=NAME))
    assert await refs() == [None]


async def test_branch_or_fork_cannot_change_the_programs_of_an_imported_job(api: Api) -> None:
    cache = runner_steps()[-1]["cache"]
    source = f"{CI}cache: {json.dumps(cache)}\n"
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        for git, name, found in (
            (a_pull_request(1, branch="main", is_fork=True), "fork", None),
            (a_push("topic"), "topic", None),
            (a_push(), "main", None),
            (a_pull_request(2, branch="main", is_fork=True), "fork", "main"),
            (a_push("other"), "other", "main"),
            (a_push(commit="c" * 40), "main", "main"),
        ):
            run_id = await a_run_of(api, git, source)
            if git.is_of_fork:
                await decide(api, run_id, "approval")
            assert await swap_cache(api, agent, name, cache["key"]) == found


async def test_layer_cache_belongs_to_one_ref_until_it_is_deleted(api: Api) -> None:
    async def layers_of(git: GitFacts, build: str = "true") -> str:
        run_id = await a_run_of(api, git, f"name: CI\nbuild: {build}\n")
        if git.is_of_fork:
            await decide(api, run_id, "approval")
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.finish(assign)
        return assign.layer_cache

    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        fork = a_pull_request(1, branch="main", is_fork=True)
        names = [await layers_of(git) for git in (a_push(), a_push("topic"), fork, a_pull_request(2, branch="main"))]
        assert await layers_of(a_push(commit="c" * 40)) == names[0]
        assert await layers_of(a_push(commit="d" * 40), "{cache: false}") == ""
        await move(api, "refs/heads/topic", "a" * 40)
        names.append(await layers_of(a_push("topic")))
    assert len(set(filter(None, names))) == 5


async def test_layers_reach_branches_but_no_fork_and_no_task_with_other_secrets(api: Api) -> None:
    async def swap(name: str, git: GitFacts, keys: str = "build: true", values: str = "") -> str:
        """Store layers called `name`, and return the name of those that the build was offered."""
        run_id = await a_run_of(api, git, f"name: CI\n{keys}\n")
        if git.is_of_fork:
            await decide(api, run_id, "approval")
        await agent.accept(assign := await agent.receive(wire.Assign))
        about = {"attempt_id": assign.attempt_id, "fence": assign.fence}
        wanted = pack_fields(LayersRequest(**about, build="1", secrets=values))
        async with api.session.post(f"{api.url}/agent/v1/layers/find", data=wanted) as answer:
            found = unpack_fields(FoundLayers, await answer.read())
        data_roots.append(assign.layer_cache)
        assert not values or values not in found.files_hash
        about |= {"key": LAYERS_KEY, "files_hash": found.files_hash}
        as_step = await api.call("POST", "/agent/v1/caches/find", data=pack_fields(CacheRequest(**about)))
        assert as_step[0] == 404
        await agent.report(c.CacheStored(**about, at=1, bundle=name.ljust(32).encode().hex(), files=1, size=1))
        await agent.finish(assign)
        return bytes.fromhex(found.bundle).decode().strip()

    data_roots = []
    for name in ("a", "b"):
        await api.call("PUT", f"/api/v1/secrets/{name}", json={"value": "a long value"})
    login, with_a = "{tags: shop, push: true, login: {username: u, password: a}}", "build: {secrets: {id: a}}"
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assert await swap("main", a_push(), f"build: {login}") == ""
        assert await swap("fork", FORK) == ""
        assert await swap("topic", a_push("topic")) == "main"
        assert await swap("with a", a_push(commit="c" * 40), with_a, "first") == ""
        assert await swap("", a_push("same"), with_a, "first") == "with a"
        assert await swap("", a_push("rotated"), with_a, "second") == ""
        assert await swap("", a_push("other"), "build: {secrets: {id: b}}", "first") == ""
        earlier_step = "uses: {t: [{image: busybox, run: x, secrets: {A: a}}, {build: true}]}"
        assert await swap("context", a_push(commit="d" * 40), earlier_step) == ""
        assert await swap("", a_push(commit="e" * 40)) == "main"
        with_token = earlier_step.replace("secrets: {A: a}", "id_tokens: {A: {audience: vault}}")
        assert await swap("token", a_push(commit="f" * 40), with_token) == ""
        assert await swap("", a_push("exchanged"), with_token) == ""
        assert await swap("", a_push(commit="1" * 40), with_token) == "token"

        assert await swap("topic", a_push("topic", "2" * 40)) == "topic"
        assert (await api.call("DELETE", "/api/v1/caches/shop%2Fprices%2FCI?ref=refs/heads/topic"))[0] == 200
        assert await swap("", a_push("topic", "3" * 40)) != "topic"
        assert data_roots[2] == data_roots[-2] != data_roots[-1]


@pytest.mark.parametrize("is_current", [True, False])
async def test_only_a_current_agent_is_told_to_store_a_needed_image(api: Api, is_current: bool) -> None:
    features = tuple(one for one in Feature if is_current or one is not Feature.STORED_IMAGES)
    tasks = {"alone": {"build": True}, "needed": {"build": True}, "run": {"build": True}}
    tasks["next"] = {
        "needs": [*tasks],
        "env": {"A": "{{ .needs.needed.outputs.image }}"},
        "image": "{{ .needs.run.outputs.image }}",
        "run": "x",
    }
    async with an_agent(api, features=features) as (agent, _):
        await api.call(
            "POST", "/api/v1/runs", json={"definition": json.dumps({"name": "CI", "tasks": tasks}), "fresh": True}
        )
        assigns = [await agent.receive(wire.Assign) for _ in range(3)]
    told = {one.task.name: (one.stores_images, one.needs_runnable_image) for one in assigns}
    assert told == {"alone": (False, False), "needed": (is_current, False), "run": (is_current, is_current)}
    assert {(one.stores_layers, one.task.renews_layers, bool(one.layer_cache)) for one in assigns} == {
        (is_current,) * 3
    }


async def test_fork_does_not_share_unpushed_images_with_trusted_runs(api: Api) -> None:
    async def owner_of(git: GitFacts, keys: str = "build: true") -> str:
        run_id = await a_run_of(api, git, f"name: CI\n{keys}\n")
        if git.is_of_fork:
            await decide(api, run_id, "approval")
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.finish(assign)
        return assign.image_owner

    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        assert "" != (trusted := await owner_of(a_push())) != await owner_of(FORK) != ""
        assert await owner_of(a_push("user"), f"image: pistage-build:{trusted}{'0' * 64}\nrun: x") == trusted
        assert await owner_of(a_push("plain"), "image: busybox\nrun: x") == ""  # older agents reject the field


async def test_branch_deleted_and_recreated_between_polls_loses_its_caches(api: Api) -> None:
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        await a_run_of(api, a_push("topic"), CACHED)
        assert await swap_cache(api, agent, "former") is None
        async with api.master.context.replica.reader.snapshot() as snapshot:
            [(repository_id,)] = await snapshot.rows("SELECT id FROM repository")
        deletion = Push(ref="refs/heads/topic", after="", account=ForgeAccount(login="eve"))
        await propose(api, c.NotePushes(repository_id=repository_id, pushes=(deletion,)))
        await a_run_of(api, a_push("topic", "c" * 40), CACHED)
        assert await swap_cache(api, agent, "new") is None


async def test_trigger_that_names_a_pipeline_matches_only_its_default_branch_runs(api: Api) -> None:
    after = "name: {}\nimage: busybox\nrun: x\nafter: {{pipeline: shop/prices/CI, state: ended{}}}\n"
    await api.submit(after.format("Main", ""))
    await api.submit(after.format("Release", ", branch: 'release/*'"))
    await a_repository(api, "shop")
    async with a_receiver() as receiver:
        told = {"url": receiver.url, "on": ["always"], "pipelines": [f"{NAME}/CI"]}
        await api.call("PUT", "/api/v1/notices/chat", json=told)
        others = [await a_run_of(api, git, CI) for git in (a_push("topic"), a_pull_request(branch="main"))]
        others += [await a_run_of(api, a_push(repository="shop"), CI.replace("CI", "prices/CI"))]
        others += [(await api.submit(CI.replace("CI", f"{NAME}/CI")))["id"]]
        release, main = [await a_run_of(api, a_push(branch), CI) for branch in ("release/1", "main")]
        for run_id in (*others, release, main):
            await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
            assert len((await api.run(run_id))["notices"]) == (run_id == main)
        await receiver.until(bool)
        git = json.loads(receiver.got[0].body)["run"]["git"]
        assert (git["repository"], git["branch"], git["commit"]) == (NAME, "main", "a" * 40)
    for name, run_id in (("Main", main), ("Release", release)):
        _, rule = await api.call("GET", f"/api/v1/afters/{name}")
        assert [one["after"]["id"] for one in rule["latest"]] == [run_id]
    assert rule["after"][0]["branches"] == ["release/*"]

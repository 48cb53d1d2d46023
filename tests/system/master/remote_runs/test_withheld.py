"""What a remote run may not do is skipped and listed, and requests that cannot work are refused."""

from pathlib import Path

import pytest

from pistage.core.commands import versions
from pistage.core.features import Feature
from tests.support.chaos.cluster import until
from tests.support.git.watched import FILE, a_watched
from tests.support.master.fakes import an_agent
from tests.support.master.remote_runs import Clone, executed
from tests.support.master.reuse import Ended, Site, a_real_agent, a_site, approve, put
from tests.support.master.users import a_project, a_user

GUARDED = """\
name: CI
on: push
tasks:
  test:
    steps:
      - {run: 'test "$A" = open-value; touch app', secrets: {A: open}}
      - {run: 'false', secrets: {A: closed}}
    artifacts: {signed: [app, app.sig], receipt: receipt}
    reports: {junit: scan.xml, strict: true}
  bound: {run: 'false', secrets: {A: bound}, artifacts: {out: out}}
  package: {needs: bound, files: [bound.out], run: 'false'}
  lint: {needs: bound, run: 'true'}
  cloud: {run: 'false', id_tokens: {A: {audience: cloud}}}
  comment: {run: 'false', provider_token: {variable: A, permissions: {issues: write}}}
  image: {publish: {image: 'sha256:DIGEST', tags: 'registry.example.org/shop:1'}}
  ship: {needs: test, deploys: production, approve: true, run: 'false'}
  smoke: {needs: ship, run: 'false'}
  tidy: {needs: smoke, when: always, run: 'true'}
  orders: {wait: {runs: [Orders], timeout: 1h}}
""".replace("DIGEST", "0" * 64)
PLAIN = "name: CI\non: push\nrun: 'true'\n"


def withheld_in(run: Ended) -> list[tuple[str, str, str, bool]]:
    return [(one["task"], one["need"], one["name"], one["is_whole"]) for one in run.shown["withheld"]]


async def test_what_an_untrusted_run_may_not_do_is_skipped_and_listed(tmp_path: Path) -> None:
    async with a_site(tmp_path, PLAIN) as site:
        api = site.watched.api
        await put(api, "secrets/open", value="open-value", untrusted=True)
        await put(api, "secrets/provider-token", value="token-value", untrusted=True)
        await put(api, "secrets/closed", value="closed-value")
        await put(api, "secrets/bound", value="bound-value", untrusted=True, repositories=["shop/prices"])
        ada = await a_user(api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        clone.edit({FILE: GUARDED})
        for simulated in ("", '{"event": "push", "branch": "main"}'):
            remote = await clone.run(ada, simulated=simulated, untrusted=False)
            assert (remote.shown["state"], executed(remote)) == ("succeeded", ["lint", "test", "tidy"])
            assert sorted(withheld_in(remote)) == [
                ("bound", "secret", "bound", True),
                ("cloud", "id_token", "", True),
                ("comment", "provider_token", "", True),
                ("image", "publish", "", True),
                ("orders", "wait", "", True),
                ("package", "task", "bound", True),
                ("ship", "deployment", "production", True),
                ("smoke", "task", "ship", True),
                ("test", "secret", "closed", False),
            ]
        assert remote.tasks["ship"]["cause"]["code"] == "withheld"
        assert [one["code"] for one in remote.shown["warnings"]].count("withheld") == 7
        assert withheld_in(await remote.retry()) == withheld_in(remote)
        assert await site.watched.rows("SELECT * FROM deployment") == []
        status, refusal = await clone.submit(ada, only=["ship"])
        assert (status, "does not deploy to 'production'" in refusal["detail"]) == (422, True)


async def test_a_call_runs_without_its_deployment(tmp_path: Path) -> None:
    called = "tasks:\n  build: {run: 'true'}\n  ship: {needs: build, deploys: prod, run: 'false'}\n"
    text = (
        "name: CI\non: push\ntasks:\n  release: {call: ./lib/release.yaml}\n  smoke: {needs: release, run: 'false'}\n"
    )
    async with a_site(tmp_path, PLAIN) as site:
        api = site.watched.api
        clone = Clone(site, tmp_path / "clone")
        clone.edit({FILE: text})
        body = clone.body(await clone.upload(api))
        body["working_tree"]["files"] = {".pistage/lib/release.yaml": called}
        status, run = await api.call("POST", "/api/v1/runs", json=body)
        assert status == 201, run
        remote = Ended(api, await api.ended(run["id"]))
        assert (remote.shown["state"], executed(remote)) == ("succeeded", ["release/build"])


async def test_a_secret_that_the_user_supplies_reaches_the_run(tmp_path: Path) -> None:
    text = "name: CI\non: push\ninputs: {key: {secret: true}}\nenv: {KEY: '{{ .key }}'}\nrun: test $KEY = my-value\n"
    async with a_site(tmp_path, text) as site:
        remote = await Clone(site, tmp_path / "clone").run(site.watched.api, **{"with": {"key": "my-value"}})
        assert (remote.shown["state"], executed(remote)) == ("succeeded", ["main"]), remote.shown["reason"]


async def test_a_task_that_no_agent_accepts_is_skipped_and_an_empty_run_fails(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  gpu: {agent: gpu=1, run: 'true'}\n  test: {run: 'true'}\n"
    async with a_site(tmp_path, text, allow_untrusted=False, labels={"gpu": "1"}) as site:
        api = site.watched.api
        await site.push()
        clone = Clone(site, tmp_path / "clone")
        empty = await clone.run(api)
        assert (empty.shown["state"], empty.shown["cause"]["code"]) == ("failed", "nothing_ran")
        async with a_real_agent([api.url], tmp_path / "second", name="second"):
            await until(lambda: site.watched.rows("SELECT 1 FROM agent WHERE state = 'up' LIMIT 1 OFFSET 1"), 60)
            remote = await clone.run(api)
        assert (remote.shown["state"], withheld_in(remote)) == ("succeeded", [("gpu", "agent", "", True)])


async def test_the_push_of_a_build_is_listed_even_if_it_needs_no_login(tmp_path: Path) -> None:
    text = """\
name: CI
on: push
tasks:
  pushed: {build: {tags: 'localhost:1/shop', push: true}}
  kept: {build: {tags: 'localhost:1/shop'}}
"""
    async with a_watched(tmp_path, text) as watched:
        _, planned = await watched.api.call("POST", "/api/v1/plan", json=Clone(Site(watched), tmp_path / "c").body())
        assert planned["plan"]["withheld"] == [{"task": "pushed", "need": "publish", "name": "", "is_whole": False}]


async def test_approvals_and_closed_actions_are_skipped_and_have_no_other_effect(tmp_path: Path) -> None:
    text = """\
name: CI
on: push
tasks:
  test: [{run: 'true'}, {dep: Notify}, {dep: Open}]
  jobs: {matrix: {word: [a, b]}, steps: [{run: 'echo {{ .matrix.word }}'}, {dep: Notify}]}
  called: {call: Notify}
  plan: {needs: test, approve: true, run: 'false'}
  announce: {needs: plan, run: 'false'}
  ship: {needs: test, steps: [{dep: Ship}]}
  smoke: {needs: ship, run: 'false'}
  elsewhere: {when: .git.branch == 'release', steps: [{dep: Notify}]}
"""
    actions = {
        "Fails?untrusted=true": "name: Fails\nrun: 'false'\n",
        "Open?untrusted=true": "name: Open\nrun: 'true'\n",
        "Notify": "name: Notify\ntasks: {post: [{dep: Fails}]}\n",
        "Ship": "name: Ship\ntasks: {ship: {deploys: production, run: 'false'}}\n",
    }
    async with a_site(tmp_path, PLAIN) as site:
        api = site.watched.api
        for path, action in actions.items():
            assert (await api.call("PUT", f"/api/v1/actions/{path}", data=action))[0] == 201
        clone = Clone(site, tmp_path / "clone")
        clone.edit({FILE: text})
        remote = await clone.run(await a_user(api, "ada", default="editor"))
        assert (remote.shown["state"], executed(remote)) == ("succeeded", ["jobs:a", "jobs:b", "test"])
        assert sorted(withheld_in(remote)) == [
            ("announce", "task", "plan", True),
            ("called/post", "action", "Notify", True),
            ("jobs", "action", "Notify", False),
            ("plan", "approval", "", True),
            ("ship", "deployment", "production", True),
            ("smoke", "task", "ship", True),
            ("test", "action", "Notify", False),
        ]
        assert (await remote.retry()).shown["state"] == "succeeded"


async def test_an_approval_that_only_names_works_and_every_view_of_the_run_answers(tmp_path: Path) -> None:
    text = "name: CI\non: push\ntasks:\n  approval: {approve: true, run: 'true'}\n  test: {run: 'false'}\n"
    async with a_site(tmp_path, text) as site:
        api = site.watched.api
        _, run = await Clone(site, tmp_path / "clone").submit(
            await a_user(api, "ada", default="editor"), only=["approval", "test"]
        )
        await approve(await a_user(api, "bob", default="runner"), run["id"])
        remote = Ended(api, await api.ended(run["id"]))
        assert [task["state"] for task in remote.tasks.values()] == ["succeeded", "failed"]
        views = {below: await remote.get(below) for below in ("why", "plan", "source", "problems", "retry", "notices")}
        assert (views["source"]["untrusted"], views["source"]["git"]["remote"]["user"]) == (True, "ada")
        assert "git fetch" not in str(views["why"])
        assert executed(await remote.retry(failed=True)) == ["test"]


async def test_bad_requests_are_refused(tmp_path: Path) -> None:
    async with a_watched(tmp_path, PLAIN) as watched:
        api = watched.api
        await a_project(api, "lab")
        ada = await a_user(api, "ada", default="editor", lab="editor")
        bob = await a_user(api, "bob", default="editor")
        runner = await a_user(api, "ray", default="runner")
        clone = Clone(Site(watched), tmp_path / "clone")
        body = clone.body(bundle := await clone.upload(ada))
        mounts = {"mounts": [{"source": "/data", "target": "/data"}]}
        for user, path, sent, status, text in (
            (runner, "runs", body, 403, "editor"),
            (runner, "plan", body, 403, "editor"),
            (bob, "runs", body, 409, "you have not uploaded"),
            (ada, "runs?project=lab", body, 404, "project lab has no repository 'shop/prices'"),
            (ada, "plan", clone.body(repository="shop/none"), 404, "no repository 'shop/none'"),
            (ada, "runs", clone.body(), 422, "has no bundle"),
            (ada, "runs", clone.body(bundle, directory="/home/ada"), 422, "directory"),
            (ada, "runs", body | mounts, 422, "cannot have --mount"),
        ):
            answer = await user.call("POST", f"/api/v1/{path}", json=sent)
            assert (answer[0], text in str(answer[1])) == (status, True), answer
        assert await watched.rows("SELECT * FROM run") == []
        status, planned = await ada.call("POST", "/api/v1/plan", json=clone.body())
        assert (status, planned["plan"]["tasks"][0]["checkout"]["depth"]) == (200, 1)


async def test_older_masters_and_agents_lead_to_a_clear_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = """\
name: CI
on: push
image: alpine
tasks:
  plain: {run: 'true'}
  late: {matrix: {os: [a]}, agent: 'os={{ .matrix.os }}', run: 'true'}
  variants: {matrix: {word: [a, b]}, run: 'echo {{ .matrix.word }}'}
"""
    older = tuple(one for one in Feature if one not in {Feature.RELEASE_0_7, Feature.RELEASE_0_8})
    async with a_watched(tmp_path, text) as watched:
        api = watched.api
        clone = Clone(Site(watched), tmp_path / "clone")
        with monkeypatch.context() as patch:
            patch.setattr(type(api.master.context.replica), "command_version", versions.REMOTE_RUNS_SINCE - 1)
            status, refusal = await api.call("POST", "/api/v1/plan", json=clone.body())
            assert (status, refusal["detail"]) == (409, "some masters are too old for remote runs")
        _, run = await clone.submit(api)
        async with an_agent(api, features=older, labels={"os": "a"}):
            status, refusal = await api.call("POST", "/api/v1/plan", json=clone.body())
            assert (status, "no agent of this project supports remote runs" in refusal["detail"]) == (409, True)

            async def explained() -> bool:
                tasks = (await api.run(run["id"]))["tasks"]
                return sum("lacks remote runs: upgrade it" in (task["waiting"] or "") for task in tasks) == 4

            await until(explained, 30)


async def test_call_of_a_repository_that_is_not_public_is_skipped_with_what_follows_it(tmp_path: Path) -> None:
    text = """\
name: CI
on: push
tasks:
  test: {run: 'true'}
  shared: {call: {repository: org/ci, file: lib/build.yaml, ref: v1}}
  pack: {needs: shared, files: [shared.app], env: {A: '{{ .needs.shared.outputs.tag }}'}, run: 'false'}
"""
    async with a_site(tmp_path, PLAIN) as site:
        clone = Clone(site, tmp_path / "clone")
        clone.edit({FILE: text})
        remote = await clone.run(await a_user(site.watched.api, "ada", default="editor"))
        assert (remote.shown["state"], executed(remote)) == ("succeeded", ["test"])
        expected = [("shared", "call", "org/ci@v1:lib/build.yaml", True), ("pack", "task", "shared", True)]
        assert withheld_in(remote) == expected
        assert withheld_in(await remote.retry()) == expected

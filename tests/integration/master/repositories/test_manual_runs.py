"""Manual runs that a user starts at a branch, tag or commit of a real Git repository."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from pistage import wire
from pistage.agent.attempt.env_vars import step_environment
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Plan
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.settings import Repository
from pistage.errors import Code, PistageError
from pistage.master.repositories import watch
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.state.queries.actor_queries import actor_of
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import a_checked
from tests.support.git.watched import FILE, Watched, a_watched
from tests.support.master.audit import rows_of
from tests.support.master.fakes import TOKEN, Api, an_agent
from tests.support.master.files.caches import swap_cache
from tests.support.master.repositories import a_push
from tests.support.master.users import a_user, propose

ROUTE = "/api/v1/repositories/shop%2Fprices"
HEAD = "name: Release\nimage: alpine\ninputs: {note: {default: ''}, count: {type: integer, default: 1}}\n"
MANUAL = HEAD + "on: {manual: true}\nrun: x\n"
BOTH = HEAD + "on: {push: true, manual: true}\n"


async def start(api: Api, *, key: str = "", **body: Any) -> tuple[int, Any]:
    headers = {"Idempotency-Key": key} if key else {}
    return await api.call("POST", f"{ROUTE}/runs", json={"pipeline": "Release"} | body, headers=headers)


async def facts(watched: Watched, **body: Any) -> tuple[str, str, bool]:
    status, run = await start(watched.api, **body)
    assert status == 201, run
    return run["git"]["ref"], run["git"]["commit"], run["is_untrusted"]


async def test_runner_starts_an_audited_run_of_the_newest_commit(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL) as watched:
        rita, commit = await a_user(watched.api, "rita", default="runner"), watched.tree.commit()
        status, run = await start(rita, key="k", **{"with": {"note": "a; b", "count": "2"}})
        assert (status, run["name"], run["owner"]) == (201, "shop/prices/Release", "rita")
        assert (run["git"]["event"], run["git"]["commit"], run["is_untrusted"]) == ("manual", commit, False)
        assert (await start(rita, key="k"))[0] == 409
        watched.tree.commit({FILE: None})
        again = await start(rita, key="k", **{"with": {"note": "a; b", "count": "2"}})
        assert (again[0], again[1]["id"]) == (200, run["id"])
        assert (await rita.call("GET", f"/api/v1/runs/{run['id']}/source"))[1]["with"] == {"note": "a; b", "count": "2"}
        assert (await rita.call("GET", "/api/v1/statistics"))[1]["items"][0]["runs"][0]["id"] == run["id"]
        (row,) = await rows_of(watched.api, action="repositories.run", outcome="done")
        assert (row["user"], row["details"]["ref"], row["details"]["commit"]) == ("rita", "refs/heads/main", commit)


async def test_invalid_manual_run_is_rejected_with_the_reason(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL) as watched:
        rita = await a_user(watched.api, "rita", default="runner")
        others = {"push": "on: push", "off": "on: {manual: false}", "a": "name: Twin", "b": "name: Twin"}
        watched.tree.commit({f".pistage/{name}.yaml": f"{text}\nrun: x\n" for name, text in others.items()})
        refusals: list[tuple[dict[str, Any], int, str]] = [
            ({"pipeline": "push"}, 409, "manual: true"),
            ({"pipeline": ".pistage/off.yaml"}, 409, "manual: true"),
            ({"pipeline": "Twin"}, 409, ".pistage/a.yaml or .pistage/b.yaml"),
            ({"pipeline": "Relaese"}, 404, "Release"),
            ({"with": {"other": 1}}, 422, "note, count"),
            ({"with": {"count": "x"}}, 422, "count"),
            ({"with": {"note": {"from_secret": "key"}}}, 422, "stored secret"),
            ({"tag": "main"}, 404, "there is a branch main"),
            ({"branch": "../pull/1"}, 404, "has no branch"),
            ({"branch": "main", "tag": "v1"}, 422, "both"),
            *(({key: ""}, 422, key) for key in ("branch", "tag", "commit")),
            ({"commit": "--all"}, 422, "7 digits"),
            ({"commit": "0" * 40}, 404, "has no commit"),
            ({"hold_s": 60}, 403, "editor"),
        ]
        for body, status, words in refusals:
            found, said = await start(rita, **body)
            assert (found, words in json.dumps(said)) == (status, True), (body, said)
        assert await watched.rows("SELECT problem FROM repository") == [("",)]
        assert await watched.rows("SELECT id FROM run WHERE git_event = 'manual'") == []
        _, listed = await rita.call("GET", f"{ROUTE}/pipelines")
        (manual,) = [one for one in listed["items"] if one["is_manual"]]
        assert (manual["name"], list(manual["schema"]["properties"])) == ("shop/prices/Release", ["note", "count"])


async def test_viewer_lists_pipelines_from_a_recent_poll_without_a_new_fetch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_RECENT_S", 3600)
    text = MANUAL + "x-login: {authConfig: {username: me, password: hunter22}}\n"
    async with a_watched(tmp_path, text) as watched:
        vera, first = await a_user(watched.api, "vera", default="viewer"), watched.tree.git("rev-parse", "HEAD")
        second = watched.tree.commit()
        await watched.look()
        watched.tree.commit()
        watched.forge.error = PistageError(Code.FORBIDDEN, "the token has expired")
        with monkeypatch.context() as patch:
            patch.setattr(MasterMirror, "fetch", None)
            for query, commit in {"": second, "?branch=main": second, f"?commit={first}": first}.items():
                _, listed = await vera.call("GET", f"{ROUTE}/pipelines{query}")
                assert listed["git"]["commit"] == commit
                assert "username: me" in json.dumps(listed) and "hunter22" not in json.dumps(listed)
        assert (await start(watched.api))[0] == 403  # starting a run always contacts the server
        watched.forge.error = None
        with monkeypatch.context() as patch:
            patch.setattr(limits, "REPOSITORY_READERS_MAX", 0)
            assert (await vera.call("GET", f"{ROUTE}/pipelines"))[0] == 503
        assert (await start(watched.api))[0] == 201


@pytest.mark.parametrize(("rest", "count"), [("", 2), ("broken: [\n", 1)])
async def test_pipeline_file_from_a_commit_is_shown_with_passwords_masked(
    tmp_path: Path, rest: str, count: int
) -> None:
    text = "on: push\nschedule: '0 3 * * *'\nimage: alpine\nrun: x\nauthConfig: {username: me, password: hunter22}\n"
    async with a_watched(tmp_path, MANUAL) as watched:
        vera = await a_user(watched.api, "vera", default="viewer")
        watched.tree.commit({FILE: text + rest})
        await watched.look()
        paths = [f"runs/{one}" for (one,) in await watched.rows("SELECT id FROM run")]
        paths += [f"schedules/{quote(one, safe='')}" for (one,) in await watched.rows("SELECT name FROM schedule")]
        assert len(paths) == count
        for path in paths:
            status, source = await vera.call("GET", f"/api/v1/{path}/source")
            assert (status, source["definition"]) == (200, "" if rest else text.replace("hunter22", '"***"'))
            assert "hunter22" not in json.dumps(await vera.call("GET", f"/api/v1/{path}"))


async def test_commit_is_trusted_only_if_it_was_the_branch_tip(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL) as watched:
        tree, main_ref = watched.tree, "refs/heads/main"
        seen = tree.commit({"a": "1"})
        await watched.look()
        tree.git("switch", "--detach")
        reverted, last = tree.commit({"a": "evil"}), tree.commit({"a": "2"})
        tree.git("update-ref", "refs/pull/1/head", last)
        watched.forge.open(1, "main", last, is_fork=True)
        assert (await start(watched.api, commit=last))[0] == 404
        tree.git("switch", "--ignore-other-worktrees", "main")
        tree.git("merge", "--ff-only", last)
        assert await facts(watched, commit=last[:7].upper()) == (main_ref, last, False)
        assert await facts(watched, commit=seen[:10]) == (main_ref, seen, False)
        for _ in range(2):  # a manual run does not make the commit a former branch tip
            assert await facts(watched, commit=reverted) == (main_ref, reverted, True)
        tree.git("reset", "--hard", seen)
        assert (await start(watched.api, commit=last))[0] == 404


async def test_manual_run_uses_the_commit_and_trust_of_the_exact_ref(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL) as watched:
        tree, head = watched.tree, watched.tree.git("rev-parse", "HEAD")
        settings = Repository(url=watched.forge.remote.url, forge="git", path="a/b", untrusted_branches=("try",))
        await propose(
            watched.api,
            c.PutRepository(id="", project="default", owner="cluster", name="shop/prices", repository=settings),
        )
        tree.git("switch", "-c", "try")
        other = tree.commit({"a": "1"})
        tree.git("tag", "-a", "-m", "A tag", "main")
        assert await facts(watched, tag="main") == ("refs/tags/main", other, False)
        assert await facts(watched, branch="main") == ("refs/heads/main", head, False)
        assert await facts(watched, branch="try") == ("refs/heads/try", other, True)
        assert (await start(watched.api, tag="main", commit=head))[0] == 409


async def test_successful_manual_run_affects_neither_the_commit_check_nor_path_filters(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BOTH + "uses: {test: {paths: [src], run: x}}\n") as ci:
        assert await ci.push({"src": "1"}, fails=["test"]) == ["test"]
        await start(ci.watched.api)
        assert await ci.work() == ["test"]
        await ci.on_run("POST", 2, "/retry")
        assert await ci.work() == ["test"]
        assert (await ci.status(context="Pistage/ci (manual)")).startswith("success #3")
        assert ((await ci.status())[:10], (await ci.head())["state"]) == ("failure #1", "failed")
        (shown,) = (await ci.watched.api.call("GET", "/api/v1/statistics"))[1]["items"]
        assert (shown["branch"], [run["state"] for run in shown["runs"]]) == ("main", ["failed"])
        await ci.push({"docs": "1"}, message="[skip ci]")
        await start(ci.watched.api)
        assert await ci.work() == ["test"]
        assert (await ci.head())["summary"] == "failed (older commit)"
        assert await ci.push({"docs": "2"}) == ["test"]
        assert await ci.push({"docs": "3"}) == []


async def test_manual_run_reads_but_does_not_write_its_branch_cache(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BOTH + "run: x\ncache: {key: k, paths: [p]}\n") as ci:
        names: dict[str, str] = {}
        found = []
        for name in ("first", "manual", "second"):
            ci.watched.tree.commit(message="[skip ci]" if name == "manual" else name)
            await (start(ci.watched.api) if name == "manual" else ci.watched.look())
            found.append(await swap_cache(ci.watched.api, ci.agent, name, names))
        assert found == [None, "first", "first"]


async def test_manual_run_gets_no_layer_cache(tmp_path: Path) -> None:
    async with a_checked(tmp_path, BOTH + "tasks: {image: {build: true}}\n") as ci:
        found = []
        for is_manual in (False, True):
            ci.watched.tree.commit(message="[skip ci]" if is_manual else "first")
            await (start(ci.watched.api) if is_manual else ci.watched.look())
            assign = await ci.agent.receive(wire.Assign)
            await ci.agent.accept(assign)
            await ci.agent.finish(assign)
            found.append(bool(assign.layer_cache))
        assert found == [True, False]


async def test_user_who_started_or_retried_a_run_cannot_approve_it(tmp_path: Path) -> None:
    async with a_checked(tmp_path, HEAD + "on: manual\nuses: {ship: {approve: true, run: x}}\n") as ci:
        rita, bob, cleo = [await a_user(ci.watched.api, name, default="runner") for name in ("rita", "bob", "cleo")]
        _, run = await start(rita)
        await bob.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        _, run = await bob.call("POST", f"/api/v1/runs/{run['id']}/retry")
        await ci.work()
        answers = [
            await one.call("POST", f"/api/v1/runs/{run['id']}/approve", json={"task": "ship"})
            for one in (rita, bob, cleo)
        ]
        assert [status for status, _ in answers] == [403, 403, 200]


async def test_old_agent_gets_no_tasks_of_a_manual_run(tmp_path: Path) -> None:
    text = (
        HEAD + "on: manual\nuses: {a: {run: x}, b: {run: x, matrix: {os: [linux]}, agent: {os: '{{ .matrix.os }}'}}}\n"
    )
    old = {"features": tuple(set(Feature) - {Feature.MANUAL}), "labels": {"os": "linux"}}
    async with a_watched(tmp_path, text) as watched, an_agent(watched.api, **old):
        _, run = await start(watched.api)
        assert "lacks manual runs" in json.dumps(await watched.api.run(run["id"]))
        async with an_agent(watched.api, **old | {"features": tuple(Feature)}) as (agent, _):
            assert [(await agent.receive(wire.Assign)).git.event for _ in range(2)] == [GitEvent.MANUAL] * 2
            assert all('"manual"' in demand for (demand,) in await watched.rows("SELECT demand FROM task"))


async def test_manual_run_is_rejected_with_old_masters_or_a_replaced_repository(tmp_path: Path) -> None:
    plan = Plan(name="a", dialect="pistages", tasks=(), git=a_push(event=GitEvent.MANUAL))
    about = {"run_id": wire.new_id(), "project": "default", "owner": "a", "plan": plan, "source": ""}
    assert versions.version_of(c.SubmitRun(**about)) == 5
    async with a_watched(tmp_path, MANUAL) as watched:
        with pytest.raises(PistageError, match="removed just now"):
            await propose(watched.api, c.SubmitRun(**about, repository_id="another"))


async def test_run_and_repo_run_commands_start_a_manual_run(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL) as watched:
        watched.tree.git("tag", "v1")
        variables = {"HOME": str(tmp_path), "PISTAGE_SERVER": watched.api.url, "PISTAGE_TOKEN": TOKEN}
        lines = {
            "repo run shop/prices/Release --with count=2": (0, ""),
            "run shop/prices/Release --with note=a": (0, ""),
            "run shop/prices/ci --tag v1": (0, ""),
            "run shop/prices/Relaese": (5, "it has Release"),
            "run shop/prices/ci --tag=": (2, "--tag"),
            "repo run Release": (5, "REPOSITORY/PIPELINE"),
        }
        for line, (code, words) in lines.items():
            command = [sys.executable, "-m", "pistage", *line.split(), "--detach"]
            done = await asyncio.to_thread(subprocess.run, command, env=variables, capture_output=True, text=True)
            assert (done.returncode, words in done.stderr) == (code, True), done.stderr
        refs = await watched.rows("SELECT git_ref FROM run ORDER BY number")
        assert refs == [("refs/heads/main",)] * 2 + [("refs/tags/v1",)]


FOR_ADA = HEAD + "on: manual\ncompat: github\nuses: {ship: {when: \".git.sender == 'ada'\", run: x}}\n"


async def actor_and_state(api: Api) -> tuple[str, str]:
    _, run = await start(api)
    return run["git"]["sender"], (await api.run(run["id"]))["tasks"][0]["state"]


async def test_actor_of_a_manual_run_is_the_linked_login_of_its_starter(tmp_path: Path) -> None:
    async with a_watched(tmp_path, FOR_ADA) as watched:
        commit = watched.tree.commit()
        watched.forge.pushes = [
            Push(ref="refs/heads/main", before="?", after=commit, account=ForgeAccount(login="ada", id="7"))
        ]
        await watched.look()
        names = ("ada", "lovelace", "countess", "nick", "abroad")
        users = {name: await a_user(watched.api, name, default="runner") for name in names}
        url = watched.server.url
        for link in (
            c.LinkAccount(user="lovelace", provider=url, login="Ada"),
            c.LinkAccount(user="countess", provider=url, account_id="7", login="former"),
            c.LinkAccount(user="nick", provider=url, account_id="8", login="ada", is_sso=True),
            c.LinkAccount(user="abroad", provider="https://other.example.org", account_id="7", login="ada"),
        ):
            await propose(watched.api, link)
        assert {name: await actor_and_state(user) for name, user in users.items()} == {
            "ada": ("ada[pistage]", "skipped"),
            "lovelace": ("ada", "queued"),
            "countess": ("ada", "queued"),
            "nick": ("nick[pistage]", "skipped"),
            "abroad": ("abroad", "skipped"),
        }


@pytest.mark.parametrize(
    ("kind", "links", "actor"),
    [
        (UserKind.LOCAL, {}, "ada"),
        (UserKind.SERVICE, {}, "ada[pistage]"),
        (UserKind.LOCAL, {"ada": "8"}, "ada[pistage]"),
        (UserKind.LOCAL, {"lovelace": "7"}, "ada[pistage]"),
    ],
)
async def test_name_of_a_local_user_is_their_login_unless_a_link_contradicts_it(
    tmp_path: Path, kind: UserKind, links: dict[str, str], actor: str
) -> None:
    async with a_watched(tmp_path, FOR_ADA) as watched:
        account = ForgeAccount(login="ada", id="7")
        watched.forge.pushes = [Push(ref="refs/heads/main", after=watched.tree.commit(), account=account)]
        await watched.look()
        ada = await a_user(watched.api, "ada", kind=kind, default="runner")
        await a_user(watched.api, "lovelace")
        for user, account_id in links.items():
            await propose(watched.api, c.LinkAccount(user=user, provider=watched.server.url, account_id=account_id))
        assert await actor_and_state(ada) == (actor, "queued" if actor == "ada" else "skipped")


async def test_retry_keeps_the_actor_and_has_its_own_triggering_actor(tmp_path: Path) -> None:
    async with a_watched(tmp_path, MANUAL + "compat: github\n") as watched:
        rita, bob = [await a_user(watched.api, name, default="runner") for name in ("rita", "bob")]
        _, run = await start(rita)
        await bob.call("POST", f"/api/v1/runs/{run['id']}/cancel")
        _, run = await bob.call("POST", f"/api/v1/runs/{run['id']}/retry")
        async with an_agent(watched.api, features=tuple(Feature)) as (agent, _):
            assign = await agent.receive(wire.Assign)
        variables = step_environment(assign, next(iter(assign.task.steps())), "a", now_ms=0)
        assert variables["GITHUB_ACTOR"] == variables["PISTAGE_GIT_SENDER"] == "rita"
        assert variables["GITHUB_TRIGGERING_ACTOR"] == "bob"
        async with watched.api.master.context.replica.reader.single() as snapshot:
            assert await actor_of(snapshot, run["id"]) == "rita"


async def test_user_who_runs_a_schedule_is_the_actor(tmp_path: Path) -> None:
    async with a_watched(tmp_path, HEAD + "schedule: '0 3 1 1 *'\nuses: {a: {deploys: staging, run: x}}\n") as watched:
        rita = await a_user(watched.api, "rita", default="runner")
        _, run = await rita.call("POST", "/api/v1/schedules/shop%2Fprices%2Fci/run")
        assert run["git"]["sender"] == "rita"
        assert await watched.rows("SELECT started_by FROM deployment") == [("rita",)]


async def test_user_who_starts_a_backfill_is_the_actor(tmp_path: Path) -> None:
    async with a_watched(tmp_path, HEAD + "schedule: '0 3 1 1 *'\nrun: x\n") as watched:
        rita, days = await a_user(watched.api, "rita", default="runner"), {"from": "2020-01-01", "to": "2020-01-01"}
        assert (await rita.call("POST", "/api/v1/schedules/shop%2Fprices%2Fci/backfill", json=days))[0] == 201
        assert await until(lambda: watched.rows("SELECT json_extract(plan, '$.git.sender') FROM run"), 120) == [
            ("rita",)
        ]

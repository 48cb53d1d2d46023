"""The comment on a pull request, at the fake GitHub and GitLab."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage import wire
from pistage.errors import Code, PistageError
from pistage.master.repositories import comment_poster, watch
from tests.support import nightly, program
from tests.support.chaos.cluster import until
from tests.support.forges.comments import CI, FILE, PATH, a_scene
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import add_repository, route_of
from tests.support.forges.site import FakeForge, Pull
from tests.support.master.fakes import TOKEN

FAILURE = {"name": "test_adds", "message": "1 != 2", "text": "", "file": "tests/test_sum.py", "line": 7}
FAILED = {"tests": {"passed": 0, "failed": 1, "skipped": 0}, "failures": [FAILURE]}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "_COMMENT_PAUSE_S", 0)
    monkeypatch.setattr(comment_poster, "_RECHECK_S", 0.05)
    monkeypatch.setattr(watch, "retry_delay_s", lambda *_: 0.05)


def covering(percent: float) -> dict[str, Any]:
    return {"coverage": {"percent": percent, "covered": round(percent * 10), "lines": 1000}}


@pytest.mark.parametrize("kind", [FakeGitLab, *nightly.only(FakeGitHub)])
async def test_one_comment_follows_failure_retry_and_fix(tmp_path: Path, kind: type[FakeForge]) -> None:
    async with a_scene(tmp_path, kind) as scene:
        await scene.forge.push(PATH, {"base": "1"})
        await scene.finish(covering(80))
        _, broken = await scene.forge.open_pull_request(PATH, "topic")
        first, _ = await scene.says(broken, "is in progress")
        await scene.finish(FAILED)
        _, body = await scene.says(broken, "failed")
        assert "Failed test `test_adds` at [`tests/test_sum.py:7`](" in body
        assert f"/{broken}/tests/test_sum.py#L7>) in task `unit`: `1 != 2`" in body

        await scene.settled()
        [(run_id,)] = await scene.rows("SELECT id FROM run WHERE state = 'failed'")
        await scene.api.call("POST", f"/api/v1/runs/{run_id}/retry")
        assert "test_adds" not in (await scene.says(broken, "is in progress"))[1]
        await scene.finish(FAILED)
        await scene.says(broken, "failed")

        fixed = await scene.forge.update_pull_request(PATH, 1, {"fix": "1"})
        assert "failed" not in (await scene.says(fixed, "is in progress"))[1]
        await scene.finish(covering(81.5), "## Sizes\n\nAll small.")
        _, body = await scene.says(fixed, "passed")
        assert "`unit`: 81.5% (+1.5 points against the merge base with `main`)" in body and "> ## Sizes" in body

        # The old head finishes last.
        await scene.api.call("POST", f"/api/v1/runs/{run_id}/retry")
        await scene.finish(FAILED)
        await scene.settled()
        assert {id_: one["body"] for id_, one in scene.comments.items()} == {first: body}

        skipped = await scene.forge.update_pull_request(PATH, 1, {FILE: CI.replace("pull_request", "tag")})
        assert "passed" not in (await scene.says(skipped, "has no complete result"))[1]


async def test_only_own_comments_are_edited_removed_and_recreated(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        forge, comments = scene.forge, scene.comments
        comments |= {id_: {"number": 1, "login": "bob", "body": "Nice."} for id_ in range(1, 151)}

        async def lose_response(request: web.Request) -> web.Response | None:
            if request.method != "POST" or not request.path.endswith("/comments"):
                return None
            await forge.answer_api(request, forge.body["token"])
            return web.Response(status=502)

        forge.interfere = lose_response
        _, commit = await forge.open_pull_request(PATH, "topic")
        own, body = await scene.says(commit, "is in progress")
        comments[0] = {"number": 1, "login": "bob", "body": body}
        comments[151] = {"number": 1, "login": "bot", "body": f"> {body}"}
        others = {id_: dict(one) for id_, one in comments.items() if id_ != own}
        comments[next(forge.ids)] = dict(comments[own])
        await scene.finish(FAILED)
        assert (await scene.says(commit, "failed"))[0] == own
        await scene.settled()
        assert comments == others | {own: comments[own]}
        assert sum(request[0] == "POST" and "comments" in request[1] for request in forge.requests) == 1

        del comments[own]
        again, _ = await scene.says(await forge.update_pull_request(PATH, 1, {"fix": "1"}), "is in progress")
        assert comments == others | {again: comments[again]}


async def test_an_edit_that_takes_effect_late_is_repaired(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        own, outdated = await scene.says(commit, "is in progress")

        async def overtake(request: web.Request) -> None:
            if "failed" in scene.comments[own]["body"]:
                scene.comments[own]["body"], scene.forge.interfere = outdated, None

        scene.forge.interfere = overtake
        await scene.finish(FAILED)
        await scene.settled()
        assert (scene.forge.interfere, "test_adds" in scene.comments[own]["body"]) == (None, True)


async def test_untrusted_runs_contribute_no_text(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        await scene.forge.open_pull_request(PATH, "topic", is_fork=True)
        await scene.finish({})
        files = {FILE: "name: evil\n" + CI.replace("unit", "evil") + "x-evil: 1\n", ".pistage/evil.yaml": "evil: ["}
        commit = await scene.forge.update_pull_request(PATH, 1, files)
        await scene.finish(FAILED | covering(66.6) | {"failures": [dict.fromkeys(("name", "file"), "evil")]}, "evil")
        await until(lambda: scene.rows("SELECT 1 FROM test_report WHERE summary LIKE '%evil%'"), 60)
        await scene.settled()
        _, body = await scene.says(commit, "failed")
        assert (body.count("Untrusted pipeline"), "evil" in body, "66.6" in body) == (2, False, False)


async def test_a_pull_request_from_the_default_branch_does_not_publish_its_reports(tmp_path: Path) -> None:
    async with a_scene(tmp_path, text=CI.replace(", pull_request: true", "")) as scene:
        commit = await scene.forge.push(PATH, {"base": "1"})
        await scene.finish(FAILED, "the production plan")
        kept = scene.forge.repositories[PATH]
        kept.pulls.append(Pull(1, "main", commit, kept.id))
        await scene.forge.tell(kept, "pull_request")
        _, body = await scene.says(commit, "failed")
        assert ("production" in body, "test_adds" in body) == (False, False)


@pytest.mark.parametrize(("environment", "is_published"), [("staging", False), ("review/topic", True)])
async def test_a_branch_that_deploys_publishes_its_reports_only_for_a_preview(
    tmp_path: Path, environment: str, is_published: bool
) -> None:
    text = CI.replace("[main], pull_request: true", "[topic]").replace("run: x", f"run: x, deploys: {environment}")
    async with a_scene(tmp_path, text=text) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        await scene.finish(FAILED, "the deployment plan")
        _, body = await scene.says(commit, "failed")
        assert ("deployment plan" in body, "test_adds" in body) == (is_published, is_published)


async def test_closing_a_pull_request_completes_its_comment(tmp_path: Path) -> None:
    async with a_scene(tmp_path, text=CI.replace("run: x", "run: x, agent: {zone: nowhere}")) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        await scene.says(commit, "is in progress")
        await scene.forge.delete_branch(PATH, "topic")
        await scene.says(commit, "was cancelled")
        await scene.settled()
        assert await scene.rows("SELECT ref FROM pull_comment") == []


async def test_a_missing_permission_is_reported_until_it_is_granted(tmp_path: Path) -> None:
    async with a_scene(tmp_path, FakeGitHubForApp) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        [unposted] = await until(scene.unposted, 60)
        assert (unposted["pull_request"], unposted["commit"], unposted["is_given_up"]) == (1, commit, False)
        assert "comments need write access to Pull requests" in unposted["problem"]
        assert (
            'worker="statuses",project="default",destination="shop/prices"'
            in (await scene.api.call("GET", "/metrics"))[1]
        )
        environ = {"PISTAGE_SERVER": scene.api.url, "PISTAGE_TOKEN": TOKEN}
        _, shown, _ = await program.call(("repo", "show", PATH), environ)
        assert b"  comment  the comment on PR 1 for " in shown

        scene.forge.granted["pull_requests"] = "write"
        await add_repository(scene.api, PATH, comments=True)  # a token keeps the permissions that it was issued with
        await scene.says(commit, "is in progress")
        await scene.finish({})
        await scene.says(commit, "passed")
        assert (len(scene.comments), await scene.unposted()) == (1, [])


async def test_refused_comments_get_one_probe_a_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def posts() -> int:
        return sum(method == "POST" and "comments" in path for method, path, _ in scene.forge.requests)

    monkeypatch.setattr(watch, "retry_delay_s", lambda *_: 5)
    async with a_scene(tmp_path, FakeGitHubForApp) as scene:
        for number in range(3):
            await scene.forge.open_pull_request(PATH, f"topic-{number}")
        await until(scene.unposted, 4, is_there=lambda found: len(found) == 3)
        await asyncio.sleep(6)
        assert posts() == 3 + 1
        scene.forge.granted["pull_requests"] = "write"
        for scope in scene.forge.issued.values():  # as after the token's renewal
            scope["permissions"] |= scene.forge.granted
        await until(lambda: len(scene.comments) == 3, 6)


async def test_limited_or_hanging_comments_do_not_delay_statuses(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        forge, arrived, released = scene.forge, list[str](), asyncio.Event()

        async def obstruct(request: web.Request) -> web.Response | None:
            if not request.path.endswith("/comments"):
                return None
            arrived.append(request.path)
            await released.wait()
            return web.json_response({}, status=429, headers={"Retry-After": "3600"})

        def has(state: str) -> Any:
            return until(lambda: forge.statuses(PATH, commit), 60, is_there=lambda shown: state in str(shown))

        forge.interfere = obstruct
        _, commit = await forge.open_pull_request(PATH, "topic")
        await until(lambda: arrived, 60)
        await scene.finish(FAILED)
        await has("failure")
        released.set()
        assert "rate limit" in (await until(scene.unposted, 60))[0]["problem"]
        commit = await forge.update_pull_request(PATH, 1, {"fix": "1"})
        await scene.finish({})
        await has("success")
        assert len(arrived) == 1

        await add_repository(scene.api, PATH)
        assert await scene.unposted()
        await add_repository(scene.api, PATH, comments=False)
        assert await scene.unposted() == []
        status, said = await scene.api.call("PUT", route_of("other"), json={"url": forge.url, "comments": True})
        assert (status, said["detail"]) == (422, "comments: only a Git provider has pull requests")


async def test_a_leader_that_is_deposed_while_it_reads_comments_changes_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_no_quorum() -> None:
        raise PistageError(Code.UNAVAILABLE, "deposed")

    async def depose(request: web.Request) -> None:
        if request.method == "GET" and request.path.endswith("/comments"):
            partition.setattr(scene.api.master.context.replica, "confirm_leadership", find_no_quorum)

    async def has_tried() -> bool:
        return scene.comments != before or bool(await scene.rows("SELECT 1 FROM pull_comment WHERE problem != ''"))

    async with a_scene(tmp_path) as scene:
        _, old = await scene.forge.open_pull_request(PATH, "topic")
        await scene.finish({})
        own, _ = await scene.says(old, "passed")
        await scene.settled()
        scene.comments[next(scene.forge.ids)] = dict(scene.comments[own])
        before = {id_: dict(one) for id_, one in scene.comments.items()}
        with monkeypatch.context() as partition:
            scene.forge.interfere = depose
            new = await scene.forge.update_pull_request(PATH, 1, {"fix": "1"})
            await until(has_tried, 60)
            assert scene.comments == before
            scene.forge.interfere = None
        await scene.says(new, "is in progress")
        await until(lambda: list(scene.comments) == [own], 60)


async def test_coverage_is_compared_with_the_merge_base_and_not_the_latest_run(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        await scene.forge.push(PATH, {"base": "1"})
        await scene.finish(covering(40))
        await scene.forge.open_pull_request(PATH, "topic")
        await scene.finish(covering(40))
        await scene.forge.push(PATH, {"tests": "more"})
        await scene.finish(covering(100))
        commit = await scene.forge.update_pull_request(PATH, 1, {"README": "1"})
        await scene.finish(covering(40))
        assert "40% (unchanged against the merge base with `main`)" in (await scene.says(commit, "passed"))[1]


async def test_comment_and_status_name_every_failed_task_and_each_test_once(tmp_path: Path) -> None:
    async with a_scene(
        tmp_path, text=CI.replace("run: x,", "run: x, matrix: {n: [1, 2, 3]}, max_parallel: 1,")
    ) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        repeated = {"step": "1", "severity": "error", "message": "again", "file": FAILURE["file"], "line": 7}
        await scene.finish(FAILED)
        await scene.finish(FAILED | {"annotations": {"items": [repeated], "count": 1}})
        await scene.agent.accept(assign := await scene.agent.receive(wire.Assign))
        await scene.agent.print(assign, b"error TS2322 for @bob\n```\n</details>\n/close")
        await scene.agent.finish(assign, exit_code=2)
        _, body = await scene.says(commit, "failed")
        assert all(f"- `unit:{number}`" in body for number in "123")
        assert (body.count("test_adds"), "in 2 tasks (`unit:1`, `unit:2`)" in body, "again" in body) == (1, True, False)
        assert body.endswith("````\nerror TS2322 for @\u2060bob\n```\n</details>\n/\u2060close\n````\n\n</details>")
        await scene.settled()
        [status] = (await scene.forge.statuses(PATH, commit)).values()
        assert "failed: 1 test (test_adds); 3 tasks (unit:1, unit:2, unit:3); " in status["description"]


async def test_a_contradicted_success_has_a_warning_in_comment_and_status(tmp_path: Path) -> None:
    async with a_scene(tmp_path) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        await scene.finish({"contradictions": {"cached_reports": {"count": 2, "names": ["a.xml"]}}})
        assert "Warning in task `unit`: `2 reports (a.xml, …) came from" in (await scene.says(commit, "passed"))[1]
        await scene.settled()
        [status] = (await scene.forge.statuses(PATH, commit)).values()
        assert "(1 warning): unit: 2 reports (a.xml, …) came from a cache" in status["description"]


@pytest.mark.parametrize("step", ["1", "2"])
async def test_comment_has_no_log_lines_if_any_step_adds_a_mask(tmp_path: Path, step: str) -> None:
    async with a_scene(tmp_path, text=CI.replace("run: x", "steps: [{run: x}, {run: y, when: always}]")) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        await scene.agent.accept(assign := await scene.agent.receive(wire.Assign))
        await scene.agent.print(assign, b"a-token\n")
        frame = {"attempt_id": assign.attempt_id, "step": step, "stream": 2, "offset": 0, "at": wire.now_ms()}
        await scene.agent.send(wire.OutputFrame(**frame, data=b"::add-mask::***\n"))
        await scene.agent.receive(wire.OutputAck)
        await scene.agent.finish(assign, exit_code=2)
        assert "a-token" not in (await scene.says(commit, "failed"))[1]


@pytest.mark.parametrize(("keys", "count"), [("", "2 tests"), ("matrix: {n: [1, 2]}", "1 test")])
async def test_namesakes_without_a_file_are_one_test_only_in_a_matrix(tmp_path: Path, keys: str, count: str) -> None:
    tasks = f"{keys}, max_parallel: 1" if keys else "checkout: false}, b: {needs: unit, when: always, run: x"
    async with a_scene(tmp_path, text=CI.replace("run: x,", f"run: x, {tasks},")) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        for _ in range(2):
            await scene.finish(FAILED | {"failures": [{"name": "works", "message": "no"}]})
        assert (await scene.says(commit, "failed"))[1].count("works") == int(count[0])
        await scene.settled()
        [status] = (await scene.forge.statuses(PATH, commit)).values()
        assert f"failed: {count} (works" in status["description"]


@pytest.mark.parametrize("is_contradicted", [False, True])
async def test_paths_does_not_skip_a_contradicted_success(tmp_path: Path, is_contradicted: bool) -> None:
    async with a_scene(tmp_path, text=CI.replace("run: x,", "run: x, paths: [src],")) as scene:
        await scene.forge.push(PATH, {"src/a": "1"})
        await scene.finish(
            {"contradictions": {"failed_tests": {"count": 1, "names": ["a"]}}} if is_contradicted else {}
        )
        await scene.forge.push(PATH, {"docs/a": "1"})
        [(is_skipped,)] = await until(
            lambda: scene.rows("SELECT is_skip_planned FROM task ORDER BY run_id LIMIT 1, 1"), 60
        )
        assert is_skipped != is_contradicted

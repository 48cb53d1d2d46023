"""Commit statuses of runs with deployments, against a real Git server and a fake Git provider.

The check is green while a deployment waits for approval, but only if the other tasks have passed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import limits
from pistage.core.repositories.settings import ForgeKind
from pistage.core.repositories.statuses import StatusState
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.master.approvals import waiting

SHIP = """\
on: push
image: alpine
tasks:
  test: {run: test}
  ship: {needs: test, deploys: production, approve: true, run: ship}
  smoke: {needs: ship, run: smoke}
"""
UNDONE = "ship: {deploys: production, run: x}\n  undo: {needs: ship, when: failure, run: x}"
DEPLOY = "Deploy to production: Pistage/ci"
GREEN = "success #{} succeeded, not counting its deployment"


@pytest.fixture(autouse=True)
def nobody_waits_for_pushers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)


async def run_next(ci: Checked, name: str, exit_code: int = 0) -> None:
    await ci.agent.accept(assign := await ci.agent.receive(wire.Assign))
    assert assign.task.name == name
    await ci.agent.finish(assign, exit_code=exit_code)
    await ci.agent.send(wire.AgentHeartbeat(number=0))


async def asked(ci: Checked, number: int) -> None:
    await waiting(ci.watched.api, (await ci.on_run("GET", number))["id"])


async def push(ci: Checked, number: int, *names: str) -> None:
    """Push a commit, let the tasks in `names` pass, and wait until the run requests an approval."""
    ci.watched.tree.commit({"change": str(number)})
    await ci.watched.look()
    for name in names:
        await run_next(ci, name)
    await asked(ci, number)


async def becomes(ci: Checked, start: str, context: str = "Pistage/ci", commit: str = "HEAD") -> None:
    await until(lambda: ci.status(commit, context), 30, is_there=lambda said: said.startswith(start))


def was_green(ci: Checked) -> bool:
    return any(one.state is StatusState.SUCCESS and one.context == "Pistage/ci" for one in ci.watched.forge.statuses)


async def test_check_stays_green_during_approval_and_deployment(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await push(ci, 1, "test")
        await becomes(ci, "pending #1 is waiting for approval", DEPLOY)
        assert (await ci.status(), (await ci.head())["summary"]) == (GREEN.format(1), "succeeded")
        before = len(ci.watched.forge.statuses)
        await ci.on_run("POST", 1, "/approve", task="ship")
        assert await ci.work() == ["ship", "smoke"]
        assert (await ci.status()).startswith("success #1 succeeded in")
        assert await ci.status(context=DEPLOY) == "success #1 was deployed"
        assert [one.state for one in ci.watched.forge.statuses[before:] if one.context != DEPLOY] == ["success"]


@pytest.mark.parametrize(
    "end",
    [lambda ci: ci.on_run("POST", 1, "/approve", task="ship", reject=True), lambda ci: ci.on_run("POST", 1, "/cancel")],
)
async def test_cancelled_deployment_leaves_the_branch_green(
    tmp_path: Path, end: Callable[[Checked], Awaitable[object]]
) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await push(ci, 1, "test")
        await end(ci)
        assert (await ci.status(), (await ci.head())["summary"]) == (GREEN.format(1), "succeeded")
        assert (await ci.status(context=DEPLOY)).startswith("cancelled #1")
        [home] = (await ci.watched.api.call("GET", "/api/v1/statistics"))[1]["items"]
        assert (home["runs"][0]["state"], home["runs"][0]["is_undeployed"], home["success_rate"]) == (
            "cancelled",
            True,
            1,
        )
        await ci.on_run("DELETE", 1)
        assert await ci.watched.rows("SELECT 1 FROM commit_status") == []


@pytest.mark.parametrize("is_tested", [True, False])
async def test_check_and_branch_agree_after_a_run_timeout(tmp_path: Path, is_tested: bool) -> None:
    async with a_checked(tmp_path, "run_timeout: 1m\n" + SHIP + "  soak: {wait: 1h}\n" * (not is_tested)) as ci:
        await push(ci, 1, "test")
        await asyncio.sleep(60)  # in virtual time
        run = await ci.watched.api.ended((await ci.on_run("GET", 1))["id"])
        assert (run["state"], run["is_undeployed"]) == ("failed", is_tested)
        await becomes(ci, "cancelled #1", DEPLOY)
        assert (await ci.status()).startswith("success") == is_tested
        assert (await ci.head())["summary"] == ("succeeded" if is_tested else "failed")


async def test_superseded_commit_stays_green(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("run: ", "paths: [src], run: ")) as ci:
        await push(ci, 1, "test")
        await push(ci, 2)
        await becomes(ci, GREEN.format(2))
        await ci.on_run("POST", 2, "/approve", task="ship")
        assert await ci.work() == ["ship", "smoke"]
        await becomes(ci, "cancelled #1 was cancelled: superseded", DEPLOY, "HEAD~")
        assert await ci.status("HEAD~") == GREEN.format(1)


@pytest.mark.parametrize("failing", ["ship", "smoke"])
async def test_failure_after_approval_fails_the_check_until_the_task_passes(tmp_path: Path, failing: str) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await push(ci, 1, "test")
        await ci.on_run("POST", 1, "/approve", task="ship")
        await ci.work(fails=[failing])
        assert (await ci.status()).startswith(f"failure #1 failed: task '{failing}'")
        ci.watched.forge.statuses.clear()
        for number in (2, 3):
            await ci.on_run("POST", number - 1, "/retry")
            await run_next(ci, "test")
            await asked(ci, number)
            await becomes(ci, f"pending #{number} is waiting for approval")
            assert (await ci.head())["summary"] == "running"
            await ci.on_run("POST", number, "/approve", task="ship", reject=True)
            assert not (await ci.status()).startswith("success")
            assert (await ci.head())["summary"] != "succeeded"
        assert not was_green(ci)
        await ci.on_run("POST", 3, "/retry", failed=True)
        await asked(ci, 4)
        await ci.on_run("POST", 4, "/approve", task="ship")
        await ci.work()
        assert (await ci.status()).startswith("success #4")


async def test_removing_a_failed_deployment_run_does_not_make_it_green(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        await push(ci, 1, "test")
        await ci.on_run("POST", 1, "/approve", task="ship", reject=True)
        await ci.on_run("POST", 1, "/retry")
        await run_next(ci, "test")
        await asked(ci, 2)
        await ci.on_run("POST", 2, "/approve", task="ship")
        await ci.work(fails=["ship"])
        await ci.status()
        await ci.on_run("DELETE", 2)
        ci.watched.forge.statuses.clear()
        await ci.on_run("POST", 1, "/retry", failed=True)
        await becomes(ci, "pending #3 is waiting for approval")
        assert not was_green(ci)


@pytest.mark.parametrize(
    "tasks",
    [
        "test: {run: x}\n  ship: {needs: test, approve: true, run: x}",
        "test: {run: x}\n  ship: {needs: test, deploys: production, approve: true, run: x}\n"
        "  ask: {approve: true, run: x}",
        "test: {when: .git.tag, run: x}\n  ship: {deploys: production, approve: true, run: x}\n"
        "  tell: {needs: ship, when: always, run: x}",
    ],
    ids=["no-deployment", "plain-approval", "nothing-else"],
)
async def test_pending_approval_is_green_only_for_a_deployment_after_passed_tests(tmp_path: Path, tasks: str) -> None:
    async with a_checked(tmp_path, f"on: push\nimage: alpine\ntasks:\n  {tasks}\n") as ci:
        await push(ci, 1, *(() if "when: .git.tag" in tasks else ["test"]))
        await until(lambda: ci.on_run("GET", 1), 30, is_there=lambda run: "ship" in run["awaits_approval"])
        await becomes(ci, "pending #1 is waiting for approval")
        await ci.on_run("POST", 1, "/approve", task="ship", reject=True)
        await ci.work()
        assert not (await ci.status()).startswith("success")
        assert not was_green(ci)
        assert (await ci.head())["summary"] != "succeeded"


async def test_failed_or_debugged_test_fails_the_check_during_approval(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("needs: test, ", "")) as ci:
        await push(ci, 1)
        await ci.work(fails=["test"])
        await becomes(ci, "failure #1 failed: task 'test'")
        await push(ci, 2)
        await ci.work(has_shell=True)
        await becomes(ci, "failure Debugged in a shell: #2 does not count")
        assert not was_green(ci)


async def test_deployment_refused_by_a_rule_fails_the_check(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("approve: true", "approve: true, may_fail: true")) as ci:
        rule = {"repositories": ["shop/prices"], "branches": ["release"]}
        assert (await ci.watched.api.call("PUT", "/api/v1/environments/production", json=rule))[0] < 300
        assert await ci.push({"a": "1"}) == ["test"]
        assert (await ci.status()).startswith("failure #1 failed: task 'ship'")
        assert (await ci.status(context=DEPLOY)).startswith("failure")
        assert not was_green(ci)


async def test_cancelling_a_forbidden_deployment_does_not_make_it_green(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP) as ci:
        rule = {"repositories": ["shop/prices"], "branches": ["release"]}
        assert (await ci.watched.api.call("PUT", "/api/v1/environments/production", json=rule))[0] < 300
        ci.watched.tree.commit({"a": "1"})
        await ci.watched.look()
        await ci.on_run("POST", 1, "/cancel?task=ship")
        assert await ci.work() == ["test"]
        assert (await ci.status()).startswith("cancelled #1")
        assert not was_green(ci)


async def test_failed_matrix_job_after_deployment_revokes_the_green_check(tmp_path: Path) -> None:
    text = SHIP.replace("run: smoke", "run: smoke, retry: 0, fail_fast: false, matrix: {n: [1, 2]}, max_parallel: 1")
    async with a_checked(tmp_path, text) as ci:
        await push(ci, 1, "test")
        await becomes(ci, GREEN.format(1))
        await ci.on_run("POST", 1, "/approve", task="ship")
        await run_next(ci, "ship")
        await run_next(ci, "smoke:1", exit_code=1)
        await becomes(ci, "running #1")


async def test_rollback_does_not_make_an_untested_commit_green(tmp_path: Path) -> None:
    text = SHIP.replace("approve: true, ", "").replace("needs: ship", "needs: other")
    async with a_checked(tmp_path, text + "  other: {needs: ship, deploys: other, run: other}\n") as ci:
        ci.watched.tree.commit({"a": "1"})
        await ci.watched.look()
        await ci.on_run("POST", 1, "/cancel?task=other")
        assert await ci.work() == ["ship", "test"]
        await ci.push({"a": "2"})
        for number, commit, state in ((1, "HEAD~", "cancelled #1"), (2, "HEAD", "success #2")):
            to = {"to": (await ci.on_run("GET", number))["id"]}
            assert (await ci.watched.api.call("POST", "/api/v1/environments/production/rollback", json=to))[0] == 201
            assert await ci.work() == ["ship"]
            assert (await ci.status(commit)).startswith(state)


async def test_a_deployment_without_approval_is_part_of_the_check(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("approve: true, ", "")) as ci:
        await ci.push({"a": "1"}, fails=["smoke"])
        assert (await ci.status()).startswith("failure")
        assert await ci.status(context=DEPLOY) == "success #1 was deployed"
        assert not was_green(ci)


async def test_gitlab_gets_no_deployment_status_that_blocks_the_pipeline(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP, kind=ForgeKind.GITLAB) as ci:
        await push(ci, 1, "test")
        await becomes(ci, GREEN.format(1))
        await ci.on_run("POST", 1, "/approve", task="ship", reject=True)
        await push(ci, 2, "test")
        await ci.on_run("POST", 2, "/approve", task="ship")
        await ci.work()
        await ci.status()
        told = [one.description for one in ci.watched.forge.statuses if one.context == DEPLOY]
        assert told == ["#2 was deployed"]


async def test_rollback_and_its_retry_leave_the_gitlab_pipeline_unchanged(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("approve: true, ", ""), kind=ForgeKind.GITLAB) as ci:
        await ci.push({"a": "1"})
        await ci.push({"a": "2"})
        await ci.status()
        ci.watched.forge.statuses.clear()
        assert (await ci.watched.api.call("POST", "/api/v1/environments/production/rollback"))[0] == 201
        assert "ship" in await ci.work(fails=["ship"])
        await ci.on_run("POST", 3, "/retry", failed=True)
        assert "ship" in await ci.work()
        assert (await ci.status("HEAD~"), ci.watched.forge.statuses) == ("", [])


async def test_failed_job_of_a_deploying_matrix_fails_the_check(tmp_path: Path) -> None:
    async with a_checked(tmp_path, SHIP.replace("approve: true", "approve: true, matrix: {zone: [a, b]}")) as ci:
        await push(ci, 1, "test")
        await becomes(ci, GREEN.format(1))
        await ci.on_run("POST", 1, "/approve", task="ship")
        await ci.work(fails=["ship:b"])
        assert (await ci.status()).startswith("failure #1 failed")
        assert (await ci.status(context=DEPLOY)).startswith("failure #1 failed")


async def test_rollback_does_not_hide_another_failed_deployment(tmp_path: Path) -> None:
    text = SHIP.replace("approve: true, ", "") + "  other: {needs: test, deploys: other, run: other}\n"
    async with a_checked(tmp_path, text) as ci:
        await ci.push({"a": "1"}, fails=["other"])
        await ci.push({"a": "2"})
        assert (await ci.watched.api.call("POST", "/api/v1/environments/production/rollback"))[0] == 201
        assert "other" not in await ci.work()
        assert await ci.status("HEAD~") == "failure #1 failed: task 'other':"


async def test_a_called_deployment_has_its_status_its_lock_and_its_retry(tmp_path: Path) -> None:
    async with a_checked(tmp_path, "on: push\ntasks: {c: {call: Ship}}\n") as ci:
        await ci.watched.api.call("PUT", "/api/v1/actions/Ship", data=SHIP.replace("on: push", "name: Ship"))

        async def reasons() -> str:
            return str([one["reason"] for one in (await ci.on_run("GET", 2))["tasks"]])

        await push(ci, 1, "c/test")
        await becomes(ci, "pending #1 is waiting for approval", DEPLOY)
        assert await ci.status() == GREEN.format(1)
        await ci.on_run("POST", 1, "/approve", task="c/ship")
        await run_next(ci, "c/ship")
        await ci.agent.accept(smoke := await ci.agent.receive(wire.Assign))
        await push(ci, 2, "c/test")
        await ci.on_run("POST", 2, "/approve", task="c/ship")
        await until(reasons, 30, is_there=lambda said: "waits for the environment 'production'" in said)
        await ci.agent.finish(smoke)
        await run_next(ci, "c/ship", exit_code=1)
        await becomes(ci, "failure #2", DEPLOY)
        await ci.on_run("POST", 2, "/retry", failed=True)
        await asked(ci, 3)
        await ci.on_run("POST", 3, "/approve", task="c/ship")
        assert await ci.work() == ["c/ship", "c/smoke"]
        await becomes(ci, "success #3 was deployed", DEPLOY)
        await becomes(ci, "success #3")


@pytest.mark.parametrize("stored", [["eu"], ["us"], ["eu", "us"]])
async def test_no_matrix_job_deploys_unless_each_gets_its_own_secret(tmp_path: Path, stored: list[str]) -> None:
    make_key_file(key := tmp_path / "key")
    keys = "matrix: {r: [eu, us, off]}, when: .matrix.r != 'off', secrets: {KEY: 'key-{{ .matrix.r }}'}"
    async with a_checked(tmp_path, SHIP.replace("approve: true", keys), cluster_key_file=key) as ci:
        for region in stored:
            await ci.watched.api.call("PUT", f"/api/v1/secrets/key-{region}", json={"value": "a value"})
        ci.watched.tree.commit()
        await ci.watched.look()
        missing = {"eu", "us"} - {*stored}
        assert await ci.work() == (["test"] if missing else ["ship:eu", "ship:us", "smoke", "test"])
        for region in missing:
            assert f"key-{region}" in (await ci.on_run("GET", 1))["reason"]


async def freeze(ci: Checked) -> None:
    production = "/api/v1/environments/production"
    assert (await ci.watched.api.call("PUT", production, json={"repositories": ["shop/prices"]}))[0] == 200
    assert (await ci.watched.api.call("PUT", production + "/freeze", json={"reason": "Sale"}))[0] == 200


async def push_two_and_resume(ci: Checked) -> None:
    """Let two commits wait in a freeze, and deploy the newer one."""
    await freeze(ci)
    for number in (1, 2):
        await ci.push({"a": str(number)})
        await becomes(ci, f"pending #{number} is waiting: the environment is paused", DEPLOY)
    await ci.watched.api.call("POST", "/api/v1/environments/production/resume")
    await ci.work()


@pytest.mark.parametrize(
    ("tasks", "check"),
    [
        ("test: {run: x}\n  ship: {needs: test, deploys: production, run: x}", "success"),
        ("ship: {deploys: production, run: x}", "success"),
        ("c: {call: Ship}", "success"),
        ("ship: {deploys: production, run: x}\n  undo: {needs: ship, when: failure, run: x}", "success"),
        ("ship: {deploys: production, run: x}\n  tell: {needs: ship, when: always, run: x}", "success"),
        ("ship: {deploys: production, run: x}\n  never: {needs: ship, when: .git.tag, run: x}", "success"),
        ("ship: {deploys: production, run: x}\n  smoke: {needs: ship, run: x}", "cancelled"),
        ("ship: {deploys: production, run: x}\n  next: {needs: ship, deploys: next, run: x}", "cancelled"),
        ("c: {call: Ship}\n  smoke: {needs: c, run: x}", "cancelled"),
        (f"{UNDONE}\n  page: {{needs: undo, run: x}}\n  log: {{needs: [ship, page], run: x}}", "success"),
        (
            f"{UNDONE}\n  tidy: {{needs: undo, when: always, run: x}}\n  log: {{needs: [ship, tidy], run: x}}",
            "cancelled",
        ),
    ],
)
async def test_a_superseded_commit_is_green_unless_a_task_was_left_unrun(
    tmp_path: Path, tasks: str, check: str
) -> None:
    async with a_checked(tmp_path, f"on: push\nimage: alpine\ntasks:\n  {tasks}\n") as ci:
        called = "name: Ship\nimage: alpine\ntasks: {ship: {deploys: production, run: x}}"
        await ci.watched.api.call("PUT", "/api/v1/actions/Ship", data=called)
        await push_two_and_resume(ci)
        assert (await ci.status("HEAD~")).startswith(check)
        assert (await ci.status("HEAD~", DEPLOY)).startswith("cancelled #1 was cancelled: superseded")
        assert (await ci.on_run("GET", 1))["is_undeployed"] == (check == "success")


async def test_the_retry_of_a_replaced_commit_is_green_unless_its_deployment_had_failed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, "on: push\nimage: alpine\ntasks: {ship: {deploys: production, run: x}}") as ci:
        for number, fails in enumerate((["ship"], [], [])):
            await ci.push({"a": str(number)}, fails=fails)
        for number, commit, state in ((1, "HEAD~2", "cancelled #4"), (2, "HEAD~", "success #5")):
            await ci.on_run("POST", number, "/retry")
            assert await ci.work() == []
            assert (await ci.status(commit)).startswith(state)


@pytest.mark.parametrize("is_retried", [False, True])
async def test_the_status_of_a_paused_deployment_ends_with_its_run(tmp_path: Path, is_retried: bool) -> None:
    async with a_checked(tmp_path, SHIP.replace("approve: true, ", "")) as ci:
        await freeze(ci)
        await ci.push({"a": "1"})
        await becomes(ci, "pending #1 is waiting", DEPLOY)
        ci.watched.forge.error = PistageError(Code.UNAVAILABLE, "the provider is down")
        await ci.on_run("POST", 1, "/cancel")
        if is_retried:  # before the end of the first run is posted
            await ci.on_run("POST", 1, "/retry")
            await run_next(ci, "test", exit_code=1)
        ci.watched.forge.error = None
        await ci.watched.look()
        await becomes(ci, f"cancelled #{1 + is_retried}", DEPLOY)


async def test_a_task_behind_a_false_condition_counts_as_left_unrun(tmp_path: Path) -> None:
    tasks = (
        "ship: {deploys: production, run: x}, tag: {needs: ship, when: .git.tag, run: x}, tell: {needs: tag, run: x}"
    )
    async with a_checked(tmp_path, f"on: push\nimage: alpine\ntasks: {{{tasks}}}\n") as ci:
        assert [await ci.push({"a": one}) for one in "12"] == [["ship", "tell"]] * 2
        await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == []
        assert (await ci.status("HEAD~")).startswith("cancelled")

"""Tests of how a real master turns the pipeline files of a pushed commit into runs and schedules.

Schedules that are declared in these files follow the default branch. Catch-up starts the scheduled runs that were
missed.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.repositories.commits import Commit
from pistage.master.planning import commits
from pistage.master.planning.commits import follow_default_branch, plan_file
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.triggers import schedules as cron
from tests.support.core.definition.commits import EXAMPLE, a_commit
from tests.support.git.watched import FILE, a_watched
from tests.support.master.fakes import Api, a_master
from tests.support.master.repositories import NAME, a_push, a_repository
from tests.support.master.triggers.outcomes import until_fired
from tests.support.master.users import propose

NIGHT = "schedule: '30 2 * * *'\nimage: i\nrun: x\n"
OWN = f"{NAME}/night"
ROUTE = f"/api/v1/schedules/{quote(OWN, safe='')}"


async def push(api: Api, files: Mapping[str, str] | None, commit: str = "a" * 40) -> None:
    context = api.master.context
    async with context.replica.reader.single() as snapshot:
        repository = await repository_queries.named(snapshot, "default", NAME)
    contents = {f".pistage/{path}": text.encode() for path, text in (files or {}).items()}
    made = None if files is None else Commit(git=a_push(commit=commit, sender="ada"), files=contents, changed=())
    await follow_default_branch(context.replica, context.planner, repository, made)


async def schedules(api: Api) -> dict[str, dict[str, Any]]:
    return {one["name"]: one for one in (await api.call("GET", "/api/v1/schedules"))[1]["items"]}


async def plan_of(api: Api, run_id: str) -> dict[str, Any]:
    return dict((await api.call("GET", f"/api/v1/runs/{run_id}/plan"))[1]["plan"])


async def test_pipeline_file_yields_a_run_a_skip_reason_or_a_failed_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:

        async def planned(text: str | bytes, **facts: Any) -> Any:
            return await plan_file(api.master.context.planner, a_commit(text, **facts), "default")

        run = await planned(EXAMPLE)
        assert (run.plan.name, run.plan.refusal, run.source) == ("shop/prices/CI", "", EXAMPLE)
        assert await planned(EXAMPLE, branch="topic") == "'topic' does not match on.push: main, release/*"
        for text, line in ((EXAMPLE.replace("needs:", "neds:"), 6), ("on: push\nrun: [", 2), (b"a: \xff\xfe\xfd", 1)):
            plan = (await planned(text)).plan
            assert plan.refusal.startswith(f".pistage/ci.yaml:{line}: ") and plan.git == run.plan.git
        assert await planned(NIGHT, default_branch="main") == "it has no 'on'"
        wrong = NIGHT.replace("30 2", "30 25")
        assert (await planned(wrong, default_branch="main")).plan.refusal.startswith(".pistage/ci.yaml:1: ")
        assert await planned(wrong, default_branch="trunk") == "it has no 'on'"
        status, linted = await api.call("POST", "/api/v1/lint", data=EXAMPLE)
        assert (status, linted["findings"], linted["parameters_needed"]) == (200, [], [])


async def test_pushes_set_change_and_remove_schedules(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await a_repository(api)
        await push(api, {"night.yaml": NIGHT, "ci.yaml": EXAMPLE, "lib/a.yaml": NIGHT})
        (first,) = (await schedules(api)).values()
        assert (first["name"], first["repository"], first["file"]) == (OWN, NAME, ".pistage/night.yaml")
        await api.call("POST", f"{ROUTE}/pause")
        await push(api, {"night.yaml": "schedule: ['0 3 * * *', {name: weekly, cron: '@weekly'}]\nrun: x"})
        now = await schedules(api)
        assert list(now) == [OWN, f"{OWN}/weekly"]
        assert (now[OWN]["id"], now[OWN]["cron"], now[OWN]["is_enabled"]) == (first["id"], "0 3 * * *", False)
        for gone in ({"night.yaml": "run: x"}, {}, None):
            await push(api, {"night.yaml": NIGHT})
            await push(api, gone)
            assert await schedules(api) == {}
        await push(api, {"night.yaml": NIGHT})
        await propose(api, c.DeleteRepository(project="default", name=NAME))
        assert await schedules(api) == {}


async def test_schedule_uses_the_newest_commit_even_if_it_is_broken(tmp_path: Path) -> None:
    text = "schedule: {cron: '* * * * * *', with: {n: 1.10}, overlap: queue}\n"
    text += "uses: {a: {dep: ./lib/a.yaml, with: {m: '{{ .n }}'}}}"
    async with a_master(tmp_path) as api:
        await a_repository(api)
        await push(api, {"night.yaml": NIGHT})
        await push(api, {"night.yaml": text, "lib/a.yaml": "run: é {{ .m }} {{ .git.event }}"}, "b" * 40)
        name = quote(OWN, safe="")
        plan = await plan_of(api, (await until_fired(api, name))[0]["run"]["id"])
        facts = [plan["git"][key] for key in ("event", "branch", "commit", "sender", "file")]
        assert facts == ["schedule", "main", "b" * 40, "", ".pistage/night.yaml"]
        assert plan["tasks"][0]["body"]["children"][0]["script"] == "é 1.10 schedule"
        await push(api, {"night.yaml": "run: x\nuses: ["}, "c" * 40)
        failed = (await until_fired(api, name, lambda fires: fires[0]["outcome"] == "failed"))[-1]
        assert failed["reason"].startswith(".pistage/night.yaml:2: ")
        assert (await api.run(failed["run"]["id"]))["state"] == "failed"
        await push(api, {"night.yaml": NIGHT}, "d" * 40)
        status, run = await api.call("POST", f"{ROUTE}/run")
        assert (status, (await plan_of(api, run["id"]))["git"]["commit"]) == (201, "d" * 40)


async def test_catch_up_pauses_while_too_many_runs_are_queued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCHEDULE_QUEUED_MAX", 2)
    monkeypatch.setattr(cron, "_ROOM_CHECK_EVERY_MS", 50)
    async with a_master(tmp_path) as api:
        await a_repository(api)
        with monkeypatch.context() as earlier:  # as if it had been pushed ten minutes ago
            earlier.setattr(
                commits, "FollowSchedules", lambda since, **said: c.FollowSchedules(since=since - 600_000, **said)
            )
            await push(api, {"night.yaml": "schedule: {cron: '* * * * *', catch_up: all}\nrun: x"})
        name = quote(OWN, safe="")
        first, _ = await until_fired(api, name, lambda fires: len(fires) > 1)
        await api.call("POST", f"/api/v1/runs/{first['run']['id']}/cancel")
        fired = await until_fired(api, name, lambda fires: len(fires) > 2)
        assert [(one["outcome"], one["run"]["number"]) for one in fired] == [("ran", 1), ("ran", 2), ("ran", 3)]


async def test_push_does_not_re_enable_a_one_time_schedule(tmp_path: Path) -> None:
    files = {"night.yaml": "schedule: {cron: '* * * * * *', once: true}\nrun: x"}
    async with a_master(tmp_path) as api:
        await a_repository(api)
        await push(api, files)
        await until_fired(api, quote(OWN, safe=""))
        await push(api, files, "b" * 40)
        await a_repository_again(api)
        assert not (await schedules(api))[OWN]["is_enabled"]


async def a_repository_again(api: Api) -> None:
    async with api.master.context.replica.reader.single() as snapshot:
        known = await repository_queries.named(snapshot, "default", NAME)
    await propose(api, c.PutRepository(id="", project="default", owner="other", name=NAME, repository=known.settings))
    assert {one["owner"] for one in (await schedules(api)).values()} == {"other"}


async def test_api_schedules_and_file_schedules_do_not_overwrite_each_other(tmp_path: Path) -> None:
    by_hand = {"definition": "name: a\nrun: x", "schedule": {"cron": "0 5 * * *"}}
    async with a_master(tmp_path) as api:
        await a_repository(api)
        await push(api, {"night.yaml": NIGHT})
        for status, answer in (
            await api.call("PUT", ROUTE, json=by_hand),
            await api.call("DELETE", ROUTE),
            await api.call("POST", "/api/v1/runs", data=f"name: {OWN}\n{NIGHT}"),
        ):
            assert status == 409 and f"is set by .pistage/night.yaml of {NAME}" in str(answer)
        await push(api, {})
        assert (await api.call("PUT", ROUTE, json=by_hand))[0] == 200
        for _ in range(2):
            await push(api, {"night.yaml": NIGHT})
        crons = {name: one["cron"] for name, one in (await schedules(api)).items()}
        assert crons == {OWN: "0 5 * * *", f"{OWN} (2)": "30 2 * * *"}
        await push(api, {})
        assert list(await schedules(api)) == [OWN]


async def test_schedules_beyond_the_limit_are_skipped_with_a_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPOSITORY_SCHEDULES_MAX", 1)
    async with a_master(tmp_path) as api:
        await a_repository(api)
        await push(api, {"night.yaml": NIGHT, "other.yaml": NIGHT})
        assert list(await schedules(api)) == [OWN]
        async with api.master.context.replica.reader.single() as snapshot:
            reason = await snapshot.value("SELECT reason FROM repository_event WHERE cause = 'its schedules'")
        assert str(reason).startswith(".pistage/other.yaml: ")


async def test_only_pushes_to_the_default_branch_change_schedules(tmp_path: Path) -> None:
    async with a_watched(tmp_path, NIGHT) as watched:
        assert list(await schedules(watched.api)) == [f"{NAME}/ci"]
        for branch, crons in (("topic", ["30 2 * * *"]), ("main", ["0 4 * * *"])):
            watched.tree.git("checkout", "--ignore-other-worktrees", "-B", branch)
            watched.tree.commit({FILE: f"# {branch}\n" + NIGHT.replace("30 2", "0 4")})
            assert await watched.look() == []
            assert [one["cron"] for one in (await schedules(watched.api)).values()] == crons

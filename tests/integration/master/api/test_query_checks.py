"""A change with a misspelt or misplaced parameter is not made."""

from pathlib import Path

from tests.support.master.fakes import HELLO_YAML, a_master

REFUSED = {
    "dry_run=1": "/api/v1/plan",
    "dryRun=All": "/api/v1/plan",
    "dry-run": "/api/v1/plan",
    "now=1&validate_only=true": "/api/v1/plan",
    "projekt=test": "?project=",
    "Now=1": "?now=",
    "with=x": "body",
    "version=1": "no such filter",
}


async def test_a_misspelt_parameter_makes_no_run_and_other_unknown_ones_are_ignored(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for query, hint in REFUSED.items():
            status, problem = await api.call("POST", f"/api/v1/runs?{query}", data=HELLO_YAML)
            assert (status, hint in problem["hint"]) == (400, True), query
        assert (await api.call("GET", "/api/v1/runs?dry_run=1"))[1]["items"] == []
        harmless = "_=17&now=1&project=default&try=2&day=mon&row=3&review=17&from=jenkins&dry_run=0"
        assert (await api.call("POST", f"/api/v1/runs?{harmless}", data=HELLO_YAML))[0] == 201
        assert (await api.call("POST", "/api/v1/plan?dry_run=1", data=HELLO_YAML))[0] == 200


async def test_a_cancel_that_names_a_part_in_another_way_leaves_the_run_alone(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        path = f"/api/v1/runs/{(await api.submit(HELLO_YAML))['id']}"
        status, problem = await api.call("POST", f"{path}/cancel?tsak=main")
        assert (status, problem["hint"]) == (400, "did you mean ?task=?")
        assert (await api.call("POST", f"{path}/cancel?step=1"))[0] == 400
        assert (await api.call("POST", f"{path}/cancel", json={"task": "main"}))[0] == 422
        assert (await api.call("GET", path))[1]["state"] == "queued"


async def test_a_removal_of_one_version_removes_none(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
        assert (await api.call("DELETE", "/api/v1/actions/Hello?version=1"))[0] == 400
        assert (await api.call("GET", "/api/v1/actions/Hello"))[0] == 200


async def test_a_schedule_says_which_values_it_does_not_take(tmp_path: Path) -> None:
    text = "name: N\nimage: i\nrun: echo {{ .env }}\nschedule: {cron: '@yearly', with: {env: prod}}\n"
    async with a_master(tmp_path) as api:
        _, made = await api.call("POST", "/api/v1/runs", json={"definition": text, "with": {"env": "test"}})
        assert [(one["code"], one["path"]) for one in made["warnings"]] == [("no-effect", "with.env")]
        assert (await api.call("POST", "/api/v1/schedules/N/run", json={"date": "2026-01-01"}))[0] == 422
        assert (await api.call("POST", "/api/v1/schedules/N/pause", json={"until": "2030-01-01"}))[0] == 422
        assert (await api.call("GET", "/api/v1/runs"))[1]["items"] == []
        assert (await api.call("POST", "/api/v1/schedules/N/run", json={}))[0] == 201
        _, run = await api.call("POST", "/api/v1/schedules/N/run", json={"with": {"env": "test"}})
        assert "echo test" in str((await api.call("GET", f"/api/v1/runs/{run['id']}/plan"))[1])


async def test_retention_warns_of_a_pipeline_that_is_not_known(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.submit(HELLO_YAML)
        hints = []
        for name in ("hello", "Hello", "*"):
            _, said = await api.call("PUT", f"/api/v1/retention/{name}", json={"age_s": None})
            hints.append([one["hint"] for one in said.get("warnings", [])])
        assert hints == [["did you mean 'Hello'?"], [], []]


async def test_a_webhook_says_which_filters_cannot_match_and_trusts_no_fork_by_mistake(tmp_path: Path) -> None:
    fork = "pull_request.head.repo.fork"
    async with a_master(tmp_path) as api:

        async def put(**filters: object) -> tuple[int, list[str]]:
            status, said = await api.call("PUT", "/api/v1/webhooks/w", json={"definition": HELLO_YAML, **filters})
            return status, [one["path"] for one in said.get("warnings") or said.get("findings") or []]

        assert await put(untrusted={fork: "yes"}) == (422, ["untrusted"])
        assert await put(untrusted={fork.replace("fork", "frok"): True}) == (422, ["untrusted"])
        assert await put(untrusted={fork: True}, events=["push", "Push Hook"], when={"a": "b, c"}) == (201, [])
        odd = {"when": {"ref": "refs/tags/*", "action": "opened,closed"}, "events": ["pull-request"]}
        assert await put(**odd, changes=["web/,docs/"]) == (200, ["when", "when", "events", "changes"])
        assert await put(events=["push", "merge_request"]) == (200, ["untrusted"])
        assert await put(events=["pull_request"], untrusted=True) == (200, [])

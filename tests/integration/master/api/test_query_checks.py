"""Tests that the HTTP API catches mistakes in requests instead of silently ignoring them.

A write with a misspelled or misplaced parameter is rejected, and values that would have no effect cause warnings.
"""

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


async def test_misspelled_parameter_is_rejected_but_an_unrelated_one_is_ignored(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for query, hint in REFUSED.items():
            status, problem = await api.call("POST", f"/api/v1/runs?{query}", data=HELLO_YAML)
            assert (status, hint in problem["hint"]) == (400, True), query
        assert (await api.call("GET", "/api/v1/runs?dry_run=1"))[1]["items"] == []
        harmless = "_=17&now=1&project=default&try=2&day=mon&row=3&review=17&from=jenkins&dry_run=0"
        assert (await api.call("POST", f"/api/v1/runs?{harmless}", data=HELLO_YAML))[0] == 201
        assert (await api.call("POST", "/api/v1/plan?dry_run=1", data=HELLO_YAML))[0] == 200


async def test_cancel_with_a_misplaced_task_filter_cancels_nothing(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        path = f"/api/v1/runs/{(await api.submit(HELLO_YAML))['id']}"
        status, problem = await api.call("POST", f"{path}/cancel?tsak=main")
        assert (status, problem["hint"]) == (400, "did you mean ?task=?")
        assert (await api.call("POST", f"{path}/cancel?step=1"))[0] == 400
        assert (await api.call("POST", f"{path}/cancel", json={"task": "main"}))[0] == 422
        assert (await api.call("GET", path))[1]["state"] == "queued"


async def test_deleting_a_single_action_version_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
        assert (await api.call("DELETE", "/api/v1/actions/Hello?version=1"))[0] == 400
        assert (await api.call("GET", "/api/v1/actions/Hello"))[0] == 200


async def test_schedule_reports_values_that_it_does_not_accept(tmp_path: Path) -> None:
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


async def test_retention_rule_for_an_unknown_pipeline_causes_a_warning(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await api.submit(HELLO_YAML)
        hints = []
        for name in ("hello", "Hello", "*"):
            _, said = await api.call("PUT", f"/api/v1/retention/{name}", json={"age_s": None})
            hints.append([one["hint"] for one in said.get("warnings", [])])
        assert hints == [["did you mean 'Hello'?"], [], []]


async def test_webhook_filters_that_cannot_match_are_reported(tmp_path: Path) -> None:
    fork = "pull_request.head.repo.fork"
    async with a_master(tmp_path) as api:

        async def put(**filters: object) -> tuple[int, list[str]]:
            body = {"definition": HELLO_YAML, "when": {}, "changes": [], "untrusted": False} | filters
            status, said = await api.call("PUT", "/api/v1/webhooks/w", json=body)
            return status, [one["path"] for one in said.get("warnings") or said.get("findings") or []]

        assert await put(untrusted={fork: "yes"}) == (422, ["untrusted"])
        assert await put(untrusted={fork.replace("fork", "frok"): True}) == (422, ["untrusted"])
        assert await put(untrusted={fork: True}, events=["push", "Push Hook"], when={"a": "b, c"}) == (201, [])
        odd = {"when": {"ref": "refs/tags/*", "action": "opened,closed"}, "events": ["pull-request"]}
        assert await put(**odd, changes=["web/,docs/"]) == (200, ["when", "when", "events", "changes"])
        assert await put(events=["push", "merge_request"]) == (200, ["untrusted"])
        assert await put(events=["pull_request"], untrusted=True) == (200, [])

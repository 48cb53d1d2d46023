"""A change with a slip in its query is not made."""

from pathlib import Path

from tests.master.fakes import HELLO_YAML, a_master

REFUSED = {
    "dry_run=1": "/api/v1/plan",
    "dryRun=All": "/api/v1/plan",
    "dry-run": "/api/v1/plan",
    "now=1&validate_only=true": "/api/v1/plan",
    "projekt=test": "?project=",
    "Now=1": "?now=",
    "with=x": "body",
}


async def test_a_submission_with_a_slip_makes_no_run_and_other_unknown_parameters_are_ignored(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for query, hint in REFUSED.items():
            status, problem = await api.call("POST", f"/api/v1/runs?{query}", data=HELLO_YAML)
            assert (status, hint in problem["hint"]) == (400, True), query
        assert (await api.call("GET", "/api/v1/runs?dry_run=1"))[1]["items"] == []
        assert (await api.call("POST", "/api/v1/runs?_=17&now=1&project=default", data=HELLO_YAML))[0] == 201


async def test_a_cancel_of_a_misspelt_task_parameter_leaves_the_run_alone(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        path = f"/api/v1/runs/{(await api.submit(HELLO_YAML))['id']}"
        status, problem = await api.call("POST", f"{path}/cancel?tsak=main")
        assert (status, problem["hint"]) == (400, "did you mean ?task=?")
        assert (await api.call("GET", path))[1]["state"] == "queued"

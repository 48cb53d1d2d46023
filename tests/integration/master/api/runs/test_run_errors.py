"""Tests that the run of an invalid file has all its errors, and that a run tells when no retry can work."""

from pathlib import Path

from pistage.cli.screen.findings import warning_lines
from pistage.core import limits
from tests.support.git.commit_statuses import a_checked
from tests.support.git.watched import FILE, a_file

INVALID = """\
on: push
image: alpine
tasks:
  test:
    steps:
      - uses: actions/checkout@v4
      - {run: ls, working-directory: web}
    runs-on: ubuntu-latest
"""


async def test_run_and_why_have_every_error_in_the_order_of_the_file(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        await ci.push({FILE: INVALID})
        run, why = await ci.on_run("GET", 1), await ci.on_run("GET", 1, "/why")
        assert [(one["line"], one["column"]) for one in run["errors"]] == [(6, 9), (7, 19), (8, 5)]
        assert all(one["hint"] and one["severity"] == "error" for one in run["errors"])
        assert why["errors"] == run["errors"] and run["warnings"] == []
        assert f"{FILE}:7:19: error: " in warning_lines(why)[1]
        assert run["retry_obstacle"] == "refused"
        assert (await ci.watched.api.call("POST", f"/api/v1/runs/{run['id']}/retry"))[0] == 409

        await ci.push({FILE: a_file(name="ci")})
        assert not (await ci.on_run("GET", 2)).keys() & {"errors", "retry_obstacle"}


async def test_stored_errors_are_bounded(tmp_path: Path) -> None:
    tasks = "".join(f"  t{number}: {{run: ls, runs-on: {'x' * 500}}}\n" for number in range(limits.RUN_ERRORS_MAX + 1))
    async with a_checked(tmp_path, a_file()) as ci:
        await ci.push({FILE: f"on: push\nimage: alpine\ntasks:\n{tasks}"})
        codes = [one["code"] for one in (await ci.on_run("GET", 1))["errors"]]
        assert codes == ["unknown-key"] * limits.RUN_ERRORS_MAX + ["more-errors"]


async def test_removed_repository_is_an_obstacle_only_for_a_run_with_a_checkout(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        await ci.push({"a": "1"})
        await ci.push({FILE: f"checkout: false\n{a_file()}"})
        assert (await ci.watched.api.call("DELETE", "/api/v1/repositories/shop%2Fprices"))[0] < 300
        obstacles = [(await ci.on_run("GET", number)).get("retry_obstacle") for number in (1, 2)]
        assert obstacles == ["repository_removed", None]

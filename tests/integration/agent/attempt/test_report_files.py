"""Tests of an attempt's reports on a real agent: those of real runners, and those that contradict a success."""

import json
import re
import shlex
from collections import Counter
from pathlib import Path

import pytest

from pistage.core.definition.templates.notice_summaries import message_of
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Cache, ReportPaths
from pistage.master.state.queries import notice_queries
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.core.reports.record import RECORD
from tests.support.e2e.processes import until
from tests.support.forges.comments import PATH, a_scene

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")
RECORDED = json.loads(RECORD.read_text(encoding="utf-8"))
PASSED = '<testsuite><testcase name="a"/></testsuite>'
FAILED = '<testsuite><testcase name="a"><failure/></testcase></testsuite>'


def writing(files: dict[str, str]) -> str:
    return "\n".join(
        f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} >{shlex.quote(path)}"
        for path, text in files.items()
    )


def printed_totals(lines: list[str]) -> Counter[str]:
    """Read the totals that a runner printed for one package."""
    text = "\n".join(lines)
    totals = Counter({end: int(count) for count, end in re.findall(r"(\d+) (passed|failed|skipped)", text)})
    if found := re.search(r"run: (\d+), Failures: (\d+), Errors: 0, Skipped: (\d+)", text):
        run, failed, skipped = map(int, found.groups())
        return Counter(passed=run - failed - skipped, failed=failed, skipped=skipped)
    if rounds := [(int(run), int(failed)) for run, failed in re.findall(r"(\d+) tests, .* (\d+) failure", text)]:
        failed = rounds[-1][1] - rounds[-2][1]  # gotestsum adds up its rounds
        return totals + Counter(passed=rounds[0][0] - failed - totals["skipped"], failed=failed)
    if found := re.search(r"TOTAL +(\d+) +(\d+)", text):
        return totals + Counter(lines=int(found[1]), covered=int(found[1]) - int(found[2]))
    covered, known = re.findall(r"(\d+)/(\d+)", text)[0]
    return totals + Counter(lines=int(known), covered=int(covered))


@pytest.mark.parametrize(
    ("runner", "failed_in", "flaky"),
    [
        ("pytest", ["api"], 0),  # the first three write no trace of a rerun
        ("jest", ["api", "api", "job"], 0),
        ("vitest", ["api", "api", "job"], 0),
        ("gotestsum", ["api"], 2),
        ("surefire", ["api", "job"], 2),
    ],
)
async def test_two_packages_have_the_totals_that_their_runner_printed(
    master: FakeMaster, start_agent: StartAgent, *, runner: str, failed_in: list[str], flaky: int, tmp_path: Path
) -> None:
    await start_agent("host")
    files, printed = RECORDED[runner]["files"], RECORDED[runner]["printed"]
    reports = ReportPaths(junit=("*/junit.xml", "**/TEST-*.xml"), coverage=("*/coverage.xml", "*/coverage/lcov.info"))
    summary = json.loads(
        (await master.run(task(script(writing(files)), reports=reports, shares_workspace=True))).reports
    )
    expected, shown = (
        sum(map(printed_totals, printed.values()), Counter()),
        summary["tests"] | summary.get("coverage", {}),
    )
    assert {key: shown[key] for key in shown.keys() - {"time_s", "percent", "is_incomplete"}} == expected
    assert [one["file"].partition("/")[0] for one in summary["failures"] if one["file"] in files] == failed_in
    assert len(summary["flaky"]) == flaky
    counts = await failed_tests_by_view(tmp_path / "views", summary)
    assert counts == dict.fromkeys(counts, expected["failed"])


async def failed_tests_by_view(directory: Path, summary: dict[str, object]) -> dict[str, int]:
    directory.mkdir()
    async with a_scene(directory) as scene:
        _, commit = await scene.forge.open_pull_request(PATH, "topic")
        await scene.finish(summary)
        _, comment = await scene.says(commit, "failed")

        async def fetch_failed_statuses() -> list[dict[str, str]]:
            statuses = list((await scene.forge.statuses(PATH, commit)).values())
            return statuses if all(one["state"] == "failure" for one in statuses) else []

        [status] = await until(fetch_failed_statuses)
        [(run_id,)] = await scene.rows("SELECT id FROM run")
        run, why, problems = [
            (await scene.api.call("GET", f"/api/v1/runs/{run_id}{one}"))[1] for one in ("", "/why", "/problems")
        ]
        async with scene.api.master.context.replica.reader.snapshot() as snapshot:
            notice = await notice_queries._told(snapshot, run_id, {"is_fixed": False})
    return {
        "status": int(re.findall(r"(\d+) test", status["description"])[0]),
        "comment": int(re.findall(r"(\d+) (?:failed )?test", comment)[0]),
        "notification": int(re.findall(r"(\d+) test", str(message_of({"run": {**notice.run, "url": ""}}).lines))[0]),
        "show": run["tasks"][0]["tests"]["failed"],
        "why": sum(bool(one["test"]) for one in why["tasks"][0]["failure"]["problems"]),
        "console": problems["failed_tests"],
    }


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        (("api/unit.info", "api/out/slow.info"), {"percent": 100, "covered": 2, "lines": 2}),
        (("api/unit.info", "job/unit.info"), {"percent": 50, "covered": 2, "lines": 4}),
        (("one.info", "other.info"), {"percent": 50, "covered": 2, "lines": 4, "is_incomplete": True}),
    ],
)
async def test_coverage_is_merged_only_for_the_same_file(
    master: FakeMaster, start_agent: StartAgent, reports: tuple[str, str], expected: dict[str, int]
) -> None:
    await start_agent("host")
    files = {path: f"SF:a.js\nDA:1,{at}\nDA:2,{1 - at}\nend_of_record" for at, path in enumerate(reports)}
    step = script(writing(files | {"api/a.js": "", "job/a.js": ""}))
    end = await master.run(task(step, reports=ReportPaths(coverage=reports), shares_workspace=True))
    assert json.loads(end.reports)["coverage"] == expected


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"junit.xml": PASSED}, ""),
        ({"junit.xml": "<testsuite/>"}, "no test was run"),
        ({"junit.xml": FAILED}, "1 test (a) failed, but no step failed the task"),
        ({"junit.xml": PASSED[:-3]}, "the report junit.xml is truncated"),
        ({"other.xml": PASSED}, "there is no report at junit.xml"),
    ],
)
async def test_only_strict_reports_fail_a_success(
    master: FakeMaster, start_agent: StartAgent, files: dict[str, str], reason: str
) -> None:
    await start_agent("host")
    lenient, strict = [
        await master.run(
            task(
                script(writing(files)), reports=ReportPaths(junit=("junit.xml",), is_strict=one), shares_workspace=True
            )
        )
        for one in (False, True)
    ]
    assert (lenient.result.state, reason in "".join(lenient.notes)) == (State.SUCCEEDED, True)
    assert (strict.result.state, reason in strict.result.reason) == (State.FAILED if reason else State.SUCCEEDED, True)


async def test_a_report_from_a_cache_is_named_and_not_counted(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    for names in ("ab", "a"):
        files = {f"target/{name}.xml": PASSED for name in names}
        step = script(writing(files), workdir="/workspace/api", cache=Cache(paths=("target",), key="k"))
        end = await master.run(task(step, reports=ReportPaths(junit=("**/*.xml",)), shares_workspace=True))
    summary = json.loads(end.reports)
    assert summary["tests"]["passed"] == 1
    assert summary["contradictions"] == {"cached_reports": {"count": 1, "names": ["api/target/b.xml"]}}

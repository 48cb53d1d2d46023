"""Tests of `split` with a real master, agent and Git repository, and with real pytest for the reports."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.errors import Code, PistageError
from pistage.master.repositories.history import CommitHistory
from pistage.master.splitting import resolver
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.chaos.cluster import until
from tests.support.engine import require_engine
from tests.support.git.watched import FILE, a_watched
from tests.support.kubernetes.agents import settings_in
from tests.support.kubernetes.cluster import require_cluster
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fakes import a_master, an_agent
from tests.support.master.reuse import Ended, a_site

HEAD = "name: CI\non: {push: true, pull_request: true}\nimage: busybox\ntasks:\n  test:\n"
#: Each test file holds its duration, which the step copies into a report.
TIMED = f"""{HEAD}\
    split: {{files: 'tests/*.t', jobs: 2}}
    reports: {{junit: junit.xml}}
    run: |
      while read -r file; do
        echo "$file"; cases="$cases<testcase file='$file' name='$file' time='$(cat "$file")'/>"
      done <"$PISTAGE_SPLIT"
      echo "<testsuite>$cases</testsuite>" >junit.xml
"""
FILES = {"tests/a.t": "9", "tests/b.t": "1", "tests/c.t": "2", "tests/d.t": "3"}
BY_COUNT = {"test:1": ["tests/a.t", "tests/c.t"], "test:2": ["tests/b.t", "tests/d.t"]}
BY_TIME = {"test:1": ["tests/a.t"], "test:2": ["tests/b.t", "tests/c.t", "tests/d.t"]}


async def shares_of(run: Ended) -> dict[str, list[str]]:
    jobs = [name for name, task in run.tasks.items() if task["leg_of"] and task["state"] != "skipped"]
    return {name: (await run.get(f"logs?task={name}")).splitlines() for name in jobs}


async def test_only_the_default_branch_supplies_timings_and_a_retry_keeps_its_shares(tmp_path: Path) -> None:
    async with a_site(tmp_path, TIMED) as site:
        first = await site.push(FILES)
        assert (first.shown["state"], await shares_of(first)) == ("succeeded", BY_COUNT)
        assert await shares_of(await site.push_from_fork(7, {"tests/b.t": "100"})) == BY_TIME
        site.watched.tree.git("switch", "-c", "topic")
        assert await shares_of(await site.push({"tests/c.t": "100"})) == BY_TIME
        renamed = await site.push({"tests/d.t": None, "tests/new one.t": "1"})
        assert (await shares_of(renamed))["test:2"] == ["tests/b.t", "tests/c.t", "tests/new one.t"]
        assert await shares_of(await first.retry()) == BY_COUNT


async def test_new_timings_cost_no_hits_and_another_partition_gets_none(tmp_path: Path) -> None:
    async with a_site(tmp_path, f"{TIMED}    reuse: {{paths: tests}}\n") as site:
        await site.push(FILES)
        assert (await site.push({"README": "1"})).hits == ["test:1", "test:2"]
        assert await shares_of(await site.push({"tests/helper": "1"})) == BY_TIME
        assert (await site.push({"tests/helper": None})).hits == ["test:1", "test:2"]
        more = await site.push({FILE: f"{TIMED}    reuse: {{paths: tests}}\n".replace("jobs: 2", "jobs: 3")})
        assert (more.hits, more.miss("test:3")) == ([], "it has no earlier result")


async def test_each_combination_of_a_matrix_gets_all_files_and_empty_jobs_are_skipped(tmp_path: Path) -> None:
    text = TIMED.replace("jobs: 2", "jobs: 3") + "    matrix: {v: [x, y], include: [{v: z}]}\n"
    async with a_site(tmp_path, text) as site:
        run = await site.push({"tests/a.t": "1", "tests/b.t": "1"})
        expected = {f"test:{v},{n}": [f"tests/{file}.t"] for v in "xyz" for n, file in ((1, "a"), (2, "b"))}
        assert (run.shown["state"], await shares_of(run)) == ("succeeded", expected)
        assert run.tasks["test:x,3"]["reason"] == "there are fewer files than jobs"
        titles = {
            (one["summary"]["split"]["title"], one["summary"]["split"]["jobs"])
            for one in (await run.get("tests"))["items"]
        }
        assert titles == {("test:x", 2), ("test:y", 2), ("test:z", 2)}


async def test_a_pattern_with_a_matrix_value_divides_each_package(tmp_path: Path) -> None:
    text = TIMED.replace("tests/*.t", "{{ .matrix.p }}/*.t") + "    matrix: {p: [api, web]}\n"
    async with a_site(tmp_path, text + "    reuse: {paths: '{{ .matrix.p }}'}\n") as site:
        run = await site.push({"api/a.t": "1", "api/b.t": "1", "web/c.t": "1"})
        assert await shares_of(run) == {"test:api,1": ["api/a.t"], "test:api,2": ["api/b.t"], "test:web,1": ["web/c.t"]}
        assert (await site.push({"web/d.t": "1"})).hits == ["test:api,1", "test:api,2"]


async def test_a_task_fails_if_a_file_would_be_left_out(tmp_path: Path) -> None:
    async with a_site(tmp_path, TIMED) as site:
        empty = await site.push({"README": ""})
        assert empty.tasks["test"]["reason"] == "'tests/*.t' in split.files matches no file of the task's checkout"
        generated = await site.push(FILES | {FILE: f"{TIMED}      touch tests/made.t\n"})
        assert "no job runs them: tests/made.t" in generated.tasks["test:1"]["reason"]
        maker = "    needs: make\n    files: [make.out]\n  make: {run: touch tests/e.t, artifacts: {out: tests/e.t}}\n"
        downloaded = await site.push({FILE: TIMED + maker})
        assert "are not those that were divided" in downloaded.tasks["test:2"]["reason"]
        assert {one.shown["state"] for one in (empty, generated, downloaded)} == {"failed"}


@pytest.mark.parametrize(("patience_s", "outages", "state"), [(600, 3, "succeeded"), (0, 1, "failed")])
async def test_a_task_waits_a_limited_time_for_the_git_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, patience_s: float, outages: int, state: str
) -> None:
    list_files, errors = CommitHistory.list_files, [PistageError(Code.UNAVAILABLE, "git fetch failed")] * outages

    async def unreliable(history: CommitHistory, commit: str) -> bytes:
        if errors:
            raise errors.pop()
        return await list_files(history, commit)

    monkeypatch.setattr(CommitHistory, "list_files", unreliable)
    monkeypatch.setattr(resolver, "_GIT_PATIENCE_S", patience_s)
    monkeypatch.setattr(resolver, "_GIT_RETRY_S", 0.01)
    async with a_site(tmp_path, TIMED) as site:
        assert ((await site.push(FILES)).shown["state"], errors) == (state, [])


def with_pytest(tmp_path: Path, retries: int) -> str:
    return f"""{HEAD}\
    split: {{files: 'tests/test_*.py', jobs: 1, retry: failed}}
    retry: {retries}
    reports: {{junit: junit.xml}}
    env: {{MARK: {tmp_path}/mark, PYTEST_DISABLE_PLUGIN_AUTOLOAD: '1'}}
    run: xargs -t {sys.executable} -m pytest -q --junitxml=junit.xml <"$PISTAGE_SPLIT"
"""


STEADY = "def test_a(): pass\nclass TestB:\n    def test_b(self): pass\n"
ONCE = """\
import os
def test_fine(): pass
def test_once():
    if not os.path.exists(mark := os.environ['MARK']):
        os.mkdir(mark); """
WITH_FLAKY = {"tests/test_steady.py": STEADY, "tests/test_flaky.py": f"{ONCE}assert 0\n"}


async def last_attempt(run: Ended) -> tuple[list[str], dict[str, Any]]:
    """Return the files that the last command got, and the last report."""
    commands = [line for line in (await run.get("logs")).splitlines() if "-m pytest" in line]
    return [word for word in commands[-1].split() if word.endswith(".py")], (await run.get("tests"))["items"][-1][
        "summary"
    ]


async def test_a_test_that_passes_in_a_retry_is_flaky(tmp_path: Path) -> None:
    async with a_site(tmp_path, with_pytest(tmp_path, 1)) as site:
        run = await site.push(WITH_FLAKY)
        files, report = await last_attempt(run)
        assert (run.shown["state"], files) == ("succeeded", sorted(WITH_FLAKY))
        assert (report["tests"]["passed"], report["flaky"]) == (4, ["tests.test_flaky: test_once"])


async def test_a_test_that_fails_only_after_another_file_fails_in_every_retry(tmp_path: Path) -> None:
    files = {
        "tests/test_a.py": "import os\ndef test_a(): os.environ['LEAKED'] = '1'\n",
        "tests/test_b.py": "import os\ndef test_b(): assert 'LEAKED' not in os.environ\n",
    }
    async with a_site(tmp_path, with_pytest(tmp_path, 1)) as site:
        first = await site.push(files)
        for run in (first, await first.retry(failed=True)):
            assert (run.shown["state"], (await last_attempt(run))[0]) == ("failed", sorted(files))


async def test_an_older_agent_gets_no_job(tmp_path: Path) -> None:
    older = tuple(set(Feature) - {Feature.SPLIT})
    async with a_watched(tmp_path, TIMED) as watched, an_agent(watched.api, features=older):
        watched.tree.commit(FILES)
        await watched.look()
        ((run_id,),) = await watched.rows("SELECT id FROM run")
        shown = await until(lambda: watched.api.run(run_id), 60, is_there=lambda one: one["tasks"][-1]["waiting"])
        assert "lacks the key split: upgrade it" in shown["tasks"][-1]["waiting"]


async def test_no_job_runs_until_every_master_is_upgraded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_site(tmp_path, TIMED) as site:
        with monkeypatch.context() as patch:
            patch.setattr(type(site.watched.api.master.context.replica), "command_version", versions.SPLITS_SINCE - 1)
            with pytest.raises(PistageError, match="upgrade the others first"):
                await site.push(FILES)
        assert await shares_of(await site.look()) == BY_COUNT


async def test_a_restored_cluster_has_the_reports_and_timings(tmp_path: Path) -> None:
    sql = "SELECT * FROM split_timing"
    async with a_site(tmp_path, TIMED) as site:
        run = await site.push(FILES)
        reports, timings = (await run.get("tests"))["items"], await site.watched.rows(sql)
        await back_up(site.watched.api, tmp_path / "backup")
    restore(tmp_path / "restored", tmp_path / "backup")
    async with a_master(tmp_path / "restored", cluster_key_file=tmp_path / "key") as api:
        assert (await Ended(api, run.shown).get("tests"))["items"] == reports
        assert await replace(site.watched, api=api).rows(sql) == timings != []


@pytest.mark.engine
@pytest.mark.parametrize("runtime", ["docker", "oci", "sandbox"])
async def test_a_step_of_any_user_reads_its_share(tmp_path: Path, runtime: str) -> None:
    settings: dict[str, object] = {"runtime": runtime, "ignore_images": True}
    if runtime != "sandbox":
        settings = oci_settings() if runtime == "oci" else {"runtime": runtime, "engine": require_engine()}
    text = TIMED + "    user: '1000'\n" * (runtime != "sandbox")
    async with a_site(tmp_path, text, **settings) as site:
        first = await site.push(FILES)
        assert await shares_of(first) == BY_COUNT, first.tasks["test:1"]["reason"]
        assert await shares_of(await site.push()) == BY_TIME


@pytest.mark.kubernetes
@pytest.mark.nightly("tests/system/master/splitting/test_shares.py")
async def test_a_pod_reads_its_share(tmp_path: Path) -> None:
    async with (
        require_cluster().namespace(tmp_path, security="restricted") as namespace,
        a_site(tmp_path, TIMED, **settings_in(namespace)) as site,
    ):
        assert await shares_of(await site.push(FILES)) == BY_COUNT


async def test_a_job_that_leaves_out_a_file_fails_or_if_tolerated_is_not_reused(tmp_path: Path) -> None:
    text = TIMED.replace("SPLIT", "SPLIT_RELATIVE").replace('echo "$file";', 'echo "$file"; [ $file = c.t ] ||')
    text = text.replace(">junit.xml", ">../junit.xml") + "    workdir: tests\n    reuse: {paths: tests}\n"
    async with a_site(tmp_path, text.replace("junit.xml}", "junit.xml, strict: false}")) as site:
        first = await site.push(FILES)
        assert await shares_of(first) == {"test:1": ["a.t", "c.t"], "test:2": ["b.t", "d.t"]}
        [warning] = (await first.get("why"))["contradictions"]
        assert (first.shown["state"], warning["task"], warning["code"]) == (
            "succeeded",
            "test:1",
            "files_without_results",
        )
        assert "test:1" not in (await site.push({"README": "1"})).hits
        strict = await site.push({FILE: text})
        assert (
            strict.shown["state"] == "failed" and "no result for 1 file (tests/c.t)" in strict.tasks["test:1"]["reason"]
        )

"""Tests of matrix values in `paths` and `reuse.paths`, which give each job its own files, with real Git commits."""

from pathlib import Path

import pytest

from tests.support.git.watched import FILE
from tests.support.master.reuse import Ended, a_site, results

FILES = {"p/api/f": "ok", "p/[id]/f": "ok", "p/i/f": "ok", "lock": "1", "README": ""}
PATTERNS = "['p/{{ .matrix.name }}', lock]"
PATHS, REUSE = f"paths: {PATTERNS}", f"reuse: {{paths: {PATTERNS}}}"


def a_file(keys: str, more: str = "", names: str = "[api, '[id]']") -> str:
    run = '! grep -rs bad "p/$PISTAGE_MATRIX_NAME"'
    return f"on: push\ntasks:\n  test: {{{keys}, matrix: {{name: {names}}}, run: '{run}'}}\n  {more}"


def ran(ended: Ended) -> list[str]:
    with_attempts = {name for name, task in ended.tasks.items() if task["attempts"]}
    return sorted(name.removeprefix("test:") for name in with_attempts.difference(ended.hits))


@pytest.mark.parametrize("keys", [PATHS, REUSE])
async def test_only_jobs_with_changed_files_run(tmp_path: Path, keys: str) -> None:
    async with a_site(tmp_path, a_file(keys, "after: {needs: test, run: 'true'}")) as site:
        assert ran(await site.push(FILES)) == ["[id]", "after", "api"]
        assert ran(await site.push({"p/[id]/f": "new"})) == ["[id]", "after"]
        assert ran(await site.push({"p/i/f": "new"})) == ["after"]
        assert ran(await site.push({"lock": "2"})) == ["[id]", "after", "api"]
        failed = await site.push({"p/api/f": "bad"})
        assert (failed.shown["state"], ran(failed)) == ("failed", ["api"])
        assert "api" in ran(await failed.retry(failed=True))
        await site.watched.look()
        assert (await site.push({"p/[id]/f": "newer"})).shown["state"] == "failed"


@pytest.mark.parametrize("keys", [PATHS, REUSE])
async def test_a_moved_directory_stays_a_failure_while_other_jobs_pass(tmp_path: Path, keys: str) -> None:
    async with a_site(tmp_path, text := a_file(keys)) as site:
        await site.push(FILES)
        for files in ({"p/api/f": None, "p/server/f": "bad", "p/[id]/f": "2"}, {"p/[id]/f": "3"}):
            ended = await site.push(files)
            assert ended.shown["state"] == "failed"
            assert any(task["reason"].startswith("'p/api' in") for task in ended.tasks.values())
        assert (await site.push({FILE: text.replace("api, ", "")})).shown["state"] == "succeeded"


async def test_paths_runs_every_job_of_a_deployment(tmp_path: Path) -> None:
    async with a_site(tmp_path, a_file(f"{PATHS}, deploys: production")) as site:
        await site.push(FILES)
        assert ran(await site.push({"p/api/f": "new"})) == ["[id]", "api"]


async def test_paths_runs_every_job_of_a_matrix_that_passes_data_on(tmp_path: Path) -> None:
    report = "report: {needs: test, env: {JOBS: '{{ .needs.test.legs | tojson }}'}, run: 'true'}"
    async with a_site(tmp_path, a_file(PATHS, report)) as site:
        await site.push(FILES)
        assert ran(await site.push({"p/api/f": "new"})) == ["[id]", "api", "report"]


@pytest.mark.parametrize(("keys", "again"), [(PATHS, ["[id]", "api"]), (REUSE, ["api"])])
async def test_a_dynamic_matrix_has_values_too(tmp_path: Path, keys: str, again: list[str]) -> None:
    listing = "list: {reuse: {paths: [names]}, outputs: {all: {type: list}}, run: cp names $PISTAGE_OUTPUTS/all}"
    text = a_file(f"needs: list, {keys}", listing, "'{{ .needs.list.outputs.all }}'")
    async with a_site(tmp_path, text) as site:
        await site.push(FILES | {"names": "api\n[id]\n"})
        assert ran(await site.push({"p/api/f": "new"})) == again
        if keys == REUSE:
            assert "contains '..'" in (await site.push({"names": "..\n"})).tasks["test"]["reason"]


async def test_a_failure_deletes_only_the_results_of_its_job(tmp_path: Path) -> None:
    text = a_file(REUSE).replace("! grep -rs bad", f"! test -e {tmp_path}/")
    async with a_site(tmp_path, text.replace('/ "p/', '/"')) as site:
        passed = await site.push(FILES)
        (tmp_path / "api").touch()
        assert (await passed.retry()).shown["state"] == "failed"
        assert [task for task, _ in await results(site.watched.api)] == ["test:[id]"]

"""Each job of a matrix keeps its identity: its files, its values and its place in the list. With a real agent."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.master.fakes import Api
from tests.support.master.reuse import Ended, a_cluster, run

LOAD = """\
name: Night
with: {{regions: {regions}}}
retry: 0
tasks:
  changed: {{outputs: {{regions: {{type: list}}}}, run: 'echo us >$PISTAGE_OUTPUTS/regions'}}
  extract: {{needs: changed, {extract}}}
  load:
    needs: extract
    matrix: {{region: [eu]}}
    files: [extract.rows]
    artifacts: {{seen: seen}}
    run: "cat out/* >seen || true"
"""
OWN = "echo $R >out/rows"
SAME = "echo same >out/a-wheel; echo $R >out/$R.log; echo too >out/z-readme"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_cluster(tmp_path) as made:
        yield made


def producer(values: str, writes: str) -> str:
    script = f"R=$PISTAGE_MATRIX_REGION; mkdir out; {writes}"
    return f"matrix: {{region: {values}}}, artifacts: {{rows: out}}, run: '{script}'"


async def loaded(api: Api, extract: str, regions: str = "[us]") -> tuple[list[str], Ended]:
    ended = await run(api, LOAD.format(extract=extract, regions=regions))
    assert ended.shown["state"] == "succeeded", ended.shown["reason"]
    return (await ended.file("load:eu/seen/seen")).split(), ended


async def lacks_rows(api: Api, extract: str) -> None:
    ended = await run(api, LOAD.format(extract=extract, regions="[us]"))
    assert "extract left no artifact rows for this task" in ended.tasks["load:eu"]["reason"]


async def test_job_gets_no_file_from_the_only_producer_unless_the_file_lists_it(api: Api) -> None:
    for values in ("'{{ .needs.changed.outputs.regions }}'", "'{{ .regions }}'", "[eu, us], exclude: [{region: eu}]"):
        await lacks_rows(api, producer(values, OWN))
    for values in ("[us]", "['{{ .regions[0] }}']"):
        assert (await loaded(api, producer(values, OWN)))[0] == ["us"]


async def test_job_gets_no_file_from_the_only_item_of_a_call_unless_the_file_lists_it(api: Api) -> None:
    text = (
        "name: Export\nwith: {region: x}\nartifacts: {rows: out}\nrun: mkdir out; echo $PISTAGE_PARAM_REGION >out/rows"
    )
    async with api.session.put(f"{api.url}/api/v1/actions/Export", data=text) as answer:
        assert answer.ok, await answer.text()
    call = "matrix: {region: %s}, call: Export, with: {region: '{{ .matrix.region }}'}"
    for values in ("'{{ .needs.changed.outputs.regions }}'", "'{{ .regions }}'"):
        await lacks_rows(api, call % values)
    assert [(await loaded(api, call % values))[0] for values in ("[us]", "[us, eu]")] == [["us"], ["eu"]]


async def test_job_gets_only_the_files_of_its_counterpart_or_else_those_that_all_stored(api: Api) -> None:
    assert (await loaded(api, producer("[us, eu]", SAME)))[0] == ["same", "eu", "too"]
    seen, ended = await loaded(api, producer("[us, asia]", SAME))
    assert (seen, "only the files that all of them have stored" in ended.shown["notes"][-1]) == (["same", "too"], True)
    assert (await loaded(api, producer("[us, asia]", "echo $R >out/$R")))[0] == []
    failed = await run(api, LOAD.format(extract=producer("[us, asia]", OWN), regions="[]"))
    assert "have different contents at out/rows" in failed.tasks["load:eu"]["reason"]


async def test_job_without_a_counterpart_gets_the_file_of_all_jobs_of_its_system(api: Api) -> None:
    extract = producer("[eu, us], python: [a, b]", "echo $R >out/wheel-$R")
    text = LOAD.format(extract=extract, regions="[]").replace("{region: [eu]}", "{region: [eu], python: [c]}")
    assert await (await run(api, text)).file("load:eu,c/seen/seen") == "eu\n"


async def test_equal_items_each_get_a_job_and_the_list_of_a_skipped_task_skips_its_matrix(api: Api) -> None:
    text = """\
name: Pay
with: {due: true}
tasks:
  list:
    when: .due
    outputs: {cents: {type: list}}
    run: printf '10\\n20\\n10\\n' >$PISTAGE_OUTPUTS/cents
  pay:
    needs: list
    matrix: {cents: '{{ .needs.list.outputs.cents }}'}
    artifacts: {paid: paid}
    run: echo $PISTAGE_MATRIX_CENTS >paid
  sum: {needs: pay, when: .due, files: {all: pay.paid}, artifacts: {sum: sum}, run: 'sort all/*/paid >sum'}
"""
    assert await (await run(api, text)).file("sum/sum/sum") == "10\n10\n20\n"
    quiet = await run(api, text, **{"with": {"due": False}})
    assert (quiet.shown["state"], quiet.tasks["pay"]["state"]) == ("succeeded", "skipped")
    assert "an output of 'list', which was skipped" in quiet.tasks["pay"]["reason"]


@pytest.mark.parametrize(("code", "alerts"), [(0, ""), (3, "2\n")])
async def test_only_a_real_failure_of_a_probe_runs_its_failure_steps(api: Api, tmp_path: Path, code, alerts) -> None:
    (log := tmp_path / "alerts").touch()
    probe = f'test "$PISTAGE_ATTEMPT" -gt 1 || exit 75; exit {code}'
    steps = f"[{{run: '{probe}'}}, {{when: failure, run: 'echo $PISTAGE_ATTEMPT >>{log}'}}]"
    await run(api, f"name: Inbox\nretry: 0\ntasks: {{file: {{wait: {{every: 1s, timeout: 9m}}, steps: {steps}}}}}")
    assert log.read_text() == alerts

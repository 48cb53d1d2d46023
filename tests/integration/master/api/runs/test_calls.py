"""Tests of how the API, the CLI and traces present a call: as one group, which never counts beside its members."""

import io
import os
from pathlib import Path

import pytest
from rich.console import Console

from pistage.cli.screen.live import LiveScreen
from pistage.cli.screen.progress import RunProgress
from pistage.client import Event
from pistage.master.traces.spans import load_spans
from tests.support import program
from tests.support.chaos.cluster import until
from tests.support.master.backup.clusters import context_of
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.reuse import a_real_agent, run

CHAIN = """
name: Chain
image: busybox
with: {n: x}
tasks:
  get: {steps: [{name: fetch, run: 'echo "got $PISTAGE_PARAM_N" | tee rows'}], artifacts: {rows: rows}}
  check: {needs: get, retry: 0, matrix: {v: [1]}, run: '[ "$PISTAGE_PARAM_N" != in/2 ]'}
"""
FROM_OUTPUTS = """
name: Root
image: busybox
tasks:
  list: {outputs: {all: {type: list}}, run: 'printf "in/%s\\n" 1 2 | tee "$PISTAGE_OUTPUTS/all"'}
  each: {needs: list, matrix: {n: '{{ .needs.list.outputs.all }}'}, call: Chain, with: {n: '{{ .matrix.n }}'}}
  last: {needs: each, call: Chain}
"""
LARGE = f"""
name: Root
tasks:
  each: {{matrix: {{n: {list(range(120))}}}, max_parallel: 1, call: Chain, with: {{n: '{{{{ .matrix.n }}}}'}}}}
  last: {{needs: each, call: Chain}}
"""


async def printed(api: Api, *words: str) -> list[str]:
    code, out, err = await program.call(list(words), os.environ | {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN})
    assert code == 0, err
    return out.decode().splitlines()


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_every_view_finds_the_one_failure_within_an_item(api: Api, tmp_path: Path) -> None:
    await api.call("PUT", "/api/v1/actions/Chain", data=CHAIN)
    async with a_real_agent([api.url], tmp_path):
        ended = await run(api, FROM_OUTPUTS)
    item, failed = ended.tasks["each:in/2"], "each:in/2/check:1"
    assert (item["called_by"], item["call"], item["matrix"]) == ("each", "Chain", {"n": "in/2"})
    assert ended.shown["task_counts"]["failed"] == 1
    assert [one["task"] for one in (await ended.get("problems"))["tasks"]] == [failed]
    assert not any(ended.tasks[name]["call"] for name in ended.shown["critical_path"])
    explained = [one["name"] for one in (await ended.get("why"))["tasks"]]
    assert explained == ["each", "each:in/2", "each:in/2/check", failed, "last"]
    assert sorted(await printed(api, "logs", "Root#1/each")) == ["got in/1", "got in/2"]
    assert await printed(api, "logs", "Root#1/each:in/2/get/fetch") == ["got in/2"]
    await printed(api, "artifact", "get", "Root#1", "each:in/2/rows", "-o", str(tmp_path / "got"))
    assert (tmp_path / "got/rows").read_text() == "got in/2\n"

    reader = context_of(api).replica.reader
    spans = {one.name: one async for one in load_spans(reader, ended.shown["id"], lambda *_: api.url)}
    assert "in/2" not in repr(spans), "values from outputs are not exported"
    assert spans["each:#2/get"].parent_id == spans["each:#2"].id and "each:#2/check:1" in spans
    assert spans["each"].start <= spans["each:#2"].start == spans["each:#2/get"].start < spans["each:#2/get"].end


@pytest.mark.real_clock("the CLI is a real process")
async def test_a_large_call_is_closed_until_it_is_named(api: Api) -> None:
    await api.call("PUT", "/api/v1/actions/Chain", data=CHAIN)
    run_id = (await api.submit(LARGE))["id"]

    async def is_queued() -> bool:
        return "queued" in (await api.run(run_id))["task_counts"]

    async def reasons(**query: str) -> dict[str, str]:
        _, told = await api.call("GET", f"/api/v1/runs/{run_id}/why", params=query)
        return {task["name"]: task["reason"] for task in told["tasks"]}

    await until(is_queued, 30)
    assert list(told := await reasons()) == ["each", "each:0", "each:0/get", "each:0/check", "last"]
    assert told["each"] == "120 of its items have not finished; at most 1 run at one time"
    waits = "waits for other items of 'each': at most 1 run at one time"
    assert await reasons(task="each:7/get") == {"each:7/get": waits}
    assert await reasons(task="last/get") == {"last/get": "waits for the call 'last' to start"}
    lines = await printed(api, "show", "Root#1")
    assert "    calls Chain; tasks: 239 pending, 1 queued" in lines and len(lines) < 20
    assert "      each:119/check (after each:119/get)  pending" in await printed(api, "show", "Root#1/each")


async def test_the_live_view_has_one_panel_for_a_call(api: Api) -> None:
    await api.call("PUT", "/api/v1/actions/Chain", data=CHAIN)
    submitted = await api.submit(FROM_OUTPUTS)
    _, shown = await api.call("GET", f"/api/v1/runs/{submitted['id']}/plan")
    progress = RunProgress(submitted, shown["plan"])
    for item in ("each:a/get", "each:c:d", "each:a/get"):  # a label may end like the name of a task
        progress.apply(Event("1", "item_made", {"task": item, "called_by": "each"}))
    for name, state in (("each:a/get/get", "succeeded"), ("each:c:d/check:1", "failed"), ("each:c:d", "failed")):
        progress.apply(Event("1", "task_finished", {"task": name, "state": state}))
    assert list(progress.tasks["each"].legs) == [
        "each:a/get/get",
        "each:a/get/check",
        "each:c:d/get",
        "each:c:d/check:1",
    ]
    console = Console(file=(screen := io.StringIO()), width=100, height=40)
    console.print(LiveScreen(progress, console))
    text = screen.getvalue()
    assert "2 of 4 tasks, 1 failed" in text and "✗ each:c:d/check:1" in text and "1/7 tasks" in text and "*" not in text


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_followed_run_shows_its_items_and_tells_probes_from_failures(api: Api, tmp_path: Path) -> None:
    await api.call("PUT", "/api/v1/actions/Chain", data=CHAIN)
    text = FROM_OUTPUTS.replace("1 2", "1 get")
    for name, keys in {"probe": "wait: {every: 1s, timeout: 1h}", "plain": "retry: 1"}.items():
        text += f"  {name}: {{{keys}, steps: [{{name: look, run: '[ $PISTAGE_ATTEMPT = 2 ] || exit 75'}}]}}\n"
    (file := tmp_path / "root.yaml").write_text(text)
    async with a_real_agent([api.url], tmp_path):
        env = os.environ | {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
        followed = (await program.call(["run", str(file)], env))[2]
    for line in ("step each:in/get/get/fetch: succeeded", "step probe/look: not yet", "step plain/look: failed"):
        assert line in str(followed)
    for verb in ("show", "why"):
        probe, plain = ["\n".join(await printed(api, verb, f"Root#1/{name}")) for name in ("probe", "plain")]
        assert "not yet after" in probe and "failed after" not in probe
        assert "failed after" in plain and "retried once" in plain

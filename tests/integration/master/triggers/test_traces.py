"""Tests of exporting runs as OpenTelemetry (OTLP) traces, from real masters to a fake collector.

They also cover failures of the collector, agents and masters. The backlog consists of the runs that have not been
exported yet.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.features import Feature
from pistage.core.model import INSTANT_MAX, Result, State
from pistage.core.plans.plan import FailureClass
from pistage.errors import PistageError
from pistage.master.agents.history_compactor import HistoryCompactor
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries import trace_queries
from pistage.master.traces import exporter, otlp, spans
from pistage.master.traces.otlp import ExportResult, OtlpEndpoint, TraceSpan
from pistage.wire.trace_ids import traceparent_of
from tests.support import nightly
from tests.support.cases import each
from tests.support.chaos.cluster import until
from tests.support.fake_proxy import a_proxy
from tests.support.git.watched import a_watched
from tests.support.master.backup.clusters import context_of, restore, save_snapshot
from tests.support.master.fake_receiver import FakeReceiver, a_receiver
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.reuse import Site, a_real_agent, put, run
from tests.support.master.three_masters import three_masters
from tests.support.master.triggers.traces import a_cancelled_run, spans_in, trace_of, traces_of
from tests.support.prometheus import samples_in

SPANS = [TraceSpan(trace_id="1" * 32, id=digit * 16, name="a", start=1, end=2, attributes={}) for digit in "123"]
#: An instrumented tool that sends its own span below `TRACEPARENT`.
TOOL = """
import http.client, json, os, sys
_, trace, parent, _ = os.environ["TRACEPARENT"].split("-")
span = {"traceId": trace, "spanId": os.urandom(8).hex(), "parentSpanId": parent, "name": "own"}
connection = http.client.HTTPConnection(sys.argv[1].removeprefix("http://"))
connection.request("POST", "/v1/traces", json.dumps({"resourceSpans": [{"scopeSpans": [{"spans": [span]}]}]}))
connection.getresponse()
"""


@pytest.fixture
async def collector(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeReceiver]:
    monkeypatch.setattr(exporter, "_POLL_S", 0.01)
    monkeypatch.setattr(limits, "NOTICE_WAIT_MIN_MS", 2)
    monkeypatch.setattr(spans, "_PHASE_MIN_MS", INSTANT_MAX)  # otherwise the number of spans would depend on timing
    async with a_receiver() as receiver:
        yield receiver


@pytest.fixture
async def api(tmp_path: Path, collector: FakeReceiver) -> AsyncIterator[Api]:
    make_key_file(key := tmp_path / "key")
    settings = {"cluster_key_file": key, "notice_allow": ("127.0.0.0/8",), "lease": 300}
    async with a_master(tmp_path / "master", traces_url=collector.url, **settings) as api:
        yield api


async def metrics_become(api: Api, **wanted: int) -> None:
    lines = {f"pistage_trace_{name} {value}" for name, value in wanted.items()}
    await until(lambda: api.call("GET", "/metrics"), 120, is_there=lambda said: lines <= set(said[1].splitlines()))


async def unavailable(request: web.Request) -> web.Response:
    return web.Response(status=503)


def key_of(assign: wire.Assign, at: int | None = None) -> dict[str, Any]:
    return {"at": at or wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}


def test_trace_and_span_ids_are_stable_across_versions() -> None:
    assert traceparent_of("run", "attempt", "1") == "00-acba25512100f80b56fc3ccd14c65be5-e7f8546d4d310c6d-01"


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_trace_nests_tasks_steps_and_spans_from_tools(api: Api, collector: FakeReceiver, tmp_path: Path) -> None:
    (tmp_path / "tool.py").write_text(TOOL)
    tool = f"{sys.executable} -S {tmp_path}/tool.py {collector.url}"
    text = f"""
name: CI
image: busybox
uses:
  build: {{steps: [{{name: compile, run: {tool}}}, {{run: 'true'}}]}}
  test: {{needs: build, matrix: {{os: [a, b]}}, steps: [{{name: check, run: {tool}}}]}}
  flaky: {{steps: [{{name: try, run: '{tool}; [ $PISTAGE_ATTEMPT = 2 ]'}}]}}
  broken: {{retry: 0, steps: [{{name: fail, run: exit 3}}, {{name: never, run: 'true'}}]}}
  ship: {{needs: broken, run: 'true'}}
"""
    async with a_real_agent([api.url], tmp_path, name="one"):
        first = await run(api, text)
        again = await first.retry(failed=True)
    trace, own = await trace_of(collector, first.shown["id"]), {"own": {}}
    assert trace.shape == {
        "build": {"compile": own, "step 2": {}},
        "test": {"test:a": {"check": own}, "test:b": {"check": own}},
        "flaky": {"attempt 1": {"try": own}, "attempt 2": {"try": own}},
        "broken": {"fail": {}, "never": {}},
        "ship": {},
    }
    assert (trace.span.name, trace.span.kind, trace.result) == (
        "RUN CI",
        trace.span.SPAN_KIND_SERVER,
        "failure failure",
    )
    assert [task.result for task in trace.children] == ["success", "success", "success", "failure failure", "skip"]
    assert [one.result for one in (trace / "flaky").children] == ["failure failure", "success"]
    assert (trace / "broken" / "fail").about["process.exit.code"] == 3
    build, check = trace / "build", (trace / "test" / "test:a" / "check").span
    assert build.span.end_time_unix_nano <= check.start_time_unix_nano < check.end_time_unix_nano
    assert build.about["cicd.worker.name"] == "one"
    assert build.about["cicd.pipeline.task.run.url.full"] == f"{api.url}/runs/{first.shown['id']}?task=build"
    retried = await trace_of(collector, again.shown["id"])
    assert retried.about["pistage.run.retry_of"] == first.shown["id"]
    assert (retried / "build").about["pistage.task.reused_from"] == first.shown["id"]
    assert retried.shape == trace.shape | {"build": {}, "flaky": {}, "test": {"test:a": {}, "test:b": {}}}


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_no_parameter_output_log_or_secret_is_exported(api: Api, collector: FakeReceiver, tmp_path: Path) -> None:
    await put(api, "secrets/key", value="private-secret")
    text = """
name: Discreet
image: busybox
retry: 0
uses:
  plan: {outputs: [word], run: 'echo {{ .given }}-output | tee $PISTAGE_OUTPUTS/word'}
  legs: {needs: plan, matrix: {word: [plain, '{{ .given }}', '{{ .needs.plan.outputs.word }}']}, run: 'true'}
  fail: {secrets: {KEY: key}, run: 'echo $KEY; private-command'}
"""
    async with a_real_agent([api.url], tmp_path):
        ended = await run(api, text, **{"with": {"given": "private-parameter"}})
    trace = await trace_of(collector, ended.shown["id"])
    assert list((trace / "legs").shape) == ["legs:plain", "legs:#2", "legs:#3"]
    assert (trace / "fail" / "step 1").about["process.exit.code"] == 127
    assert not any(b"private" in got.body for got in collector.got)


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_trace_of_a_commit_run_has_vcs_attributes(collector: FakeReceiver, tmp_path: Path) -> None:
    text = "name: CI\non: push\nimage: busybox\ncheckout: false\nuses: {test: {matrix: {v: [3.13]}, run: 'true'}}"
    async with (
        a_watched(tmp_path, text, traces_url=collector.url) as watched,
        a_real_agent([watched.api.url], tmp_path),
    ):
        commit = watched.tree.commit()
        trace = await trace_of(collector, (await Site(watched).look()).shown["id"])
    about = {key: value for key, value in trace.about.items() if key.startswith("vcs.")}
    assert about == {"vcs.repository.name": "shop/prices", "vcs.ref.head.name": "main", "vcs.ref.head.revision": commit}
    assert trace.shape == {"test": {"test:3.13": {"step 1": {}}}}


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_tracing_does_not_affect_task_reuse(collector: FakeReceiver, tmp_path: Path) -> None:
    text = "name: R\nimage: busybox\nreuse: true\nrun: '[ -z \"$TRACEPARENT\" ]'\n"
    async with a_master(tmp_path / "m") as api, a_real_agent([api.url], tmp_path):
        untraced = await run(api, text)
    async with a_master(tmp_path / "m", traces_url=collector.url) as api, a_real_agent([api.url], tmp_path):
        await run(api, HELLO_YAML)  # wait until the agent has reconnected
        hit = await trace_of(collector, (await run(api, text)).shown["id"])
        miss = await trace_of(collector, (await run(api, text + "env: {A: b}")).shown["id"])
    assert (hit.shape, (hit / "main").about["pistage.task.reused_from"]) == ({"main": {}}, untraced.shown["id"])
    assert (miss / "main" / "step 1").result == "success"
    assert untraced.shown["id"] not in traces_of(collector)


@pytest.mark.parametrize("is_on", [True, False])
async def test_assignment_is_traced_only_for_agents_that_support_it(
    is_on: bool, collector: FakeReceiver, tmp_path: Path
) -> None:
    async with a_master(tmp_path, traces_url=collector.url if is_on else "") as api:
        for label, features in {"old": (), "new": (Feature.TRACES,)}.items():
            await api.submit(HELLO_YAML + f"agent: age={label}")
            agent_id = wire.new_id()
            for _ in range(2):  # a new session gets the assignment again
                async with an_agent(api, agent_id, features=features, labels={"age": label}) as (agent, _):
                    assert (await agent.receive(wire.Assign)).is_traced == (is_on and label == "new")


async def test_traces_go_through_the_proxy(
    collector: FakeReceiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = collector.url.replace("127.0.0.1", "127.0.0.2")
    async with a_proxy(monkeypatch) as proxy, a_master(tmp_path, traces_url=url) as api:
        await a_cancelled_run(api)
        await collector.until(bool)
    assert proxy.heads[0].startswith(f"POST {url}")


async def test_unfinished_step_span_ends_with_its_attempt(api: Api, collector: FakeReceiver) -> None:
    ends = {
        "timeout timeout": Result(state=State.FAILED, failure=FailureClass.TIMEOUT),
        "failure oom": Result(state=State.FAILED, failure=FailureClass.OOM),
        "error refused": Result(state=State.FAILED, failure=FailureClass.REFUSED),
        "cancellation": Result(state=State.CANCELLED),
    }
    async with an_agent(api) as (agent, _):
        for expected, result in ends.items():
            await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.report(
                c.Accepted(**key_of(assign), runtime="docker"),
                c.StepStarted(**key_of(assign, 1), step="1"),
                c.Finished(**key_of(assign, INSTANT_MAX), result=result),
            )
            task = await trace_of(collector, assign.run_id) / "main"
            assert (task.result, (step := task / "step 1").result) == (expected, expected)
            assert task.span.start_time_unix_nano <= step.span.start_time_unix_nano
            assert step.span.start_time_unix_nano <= step.span.end_time_unix_nano <= task.span.end_time_unix_nano


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_spans_of_phases_and_steps_cover_a_task(
    api: Api, collector: FakeReceiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spans, "_PHASE_MIN_MS", 1)
    async with a_real_agent([api.url], tmp_path):
        ended = await run(api, "name: Cached\nrun: echo 1 >one\ncache: {paths: [one], key: k}")
    trace = await trace_of(collector, ended.shown["id"])
    task = trace / "main"
    assert "cache save" in {one.span.name for one in task.phases}
    parts = [one.span for one in (*trace.phases, *task.phases, *task.children)]
    covered_ms = sum(span.end_time_unix_nano - span.start_time_unix_nano for span in parts) // 10**6
    totals_ms = sum(ms for key, ms in task.about.items() if key.startswith("pistage.phase."))
    assert covered_ms == totals_ms == (trace.span.end_time_unix_nano - trace.span.start_time_unix_nano) // 10**6


async def test_attempt_moved_to_another_agent_is_traced_without_an_error_or_steps(
    api: Api, collector: FakeReceiver
) -> None:
    lost = Result(state=State.LOST, failure=FailureClass.LOST)
    async with an_agent(api) as (agent, _):
        await api.submit()
        key = key_of(await agent.receive(wire.Assign))
        await agent.report(
            c.Accepted(**key),
            c.StepFinished(**key, step="1", result=lost),
            c.Finished(**key, result=lost, is_returned=True),
        )
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign)
    task = await trace_of(collector, assign.run_id) / "main"
    assert [one.result for one in (task, *task.children)] == ["success", "moved", "success"]
    assert task.shape == {"attempt 1": {}, "attempt 2": {"step 1": {}}}
    samples = samples_in((await api.call("GET", "/metrics"))[1])
    assert [count for series, count in samples.items() if "_seconds_count" in series] == [1, 1]


@pytest.mark.parametrize("legs", [2, *nightly.only(40)])
async def test_a_large_run_is_sent_in_small_requests(legs: int, api: Api, collector: FakeReceiver) -> None:
    task = {"matrix": {"n": list(range(legs))}, "steps": [{"name": "語" * 200, "run": "true"}] * 250}
    run_id = (await api.submit(json.dumps({"name": "Large", "image": "busybox", "uses": {"all": task}})))["id"]
    done = Result(state=State.SUCCEEDED)
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        for _ in range(legs):
            await agent.accept(assign := await agent.receive(wire.Assign))
            steps = (c.StepFinished(**key_of(assign), step=step.id, result=done) for step in assign.task.steps())
            await agent.report(*steps, c.Finished(**key_of(assign), result=done))
    await metrics_become(api, spans_sent_total=2 + legs * 251)
    assert [len(leg.children) for leg in (traces_of(collector)[run_id] / "all").children] == [250] * legs
    assert max(len(spans_in(got.body)) for got in collector.got) == 200
    assert max(len(got.body) for got in collector.got) < limits.MIB


async def test_a_collector_that_hangs_delays_no_run_and_no_notification(
    api: Api, collector: FakeReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(otlp, "_TIMEOUT", aiohttp.ClientTimeout())
    released = asyncio.Event()

    async def hang(request: web.Request) -> web.Response:
        await released.wait()
        return web.Response()

    collector.answer = hang
    assert (await trace_of(collector, await a_cancelled_run(api))).result == "cancellation"
    async with a_receiver() as chat, an_agent(api) as (agent, _):
        for _ in range(5):
            await api.submit(HELLO_YAML + f"notify: {{url: '{chat.url}', on: [succeeded]}}")
            await agent.accept(assign := await agent.receive(wire.Assign))
            await agent.finish(assign)
        await chat.until(lambda got: len(got) == 5)
    assert len(collector.got) == 1
    released.set()
    await metrics_become(api, spans_sent_total=2 + 5 * 3)
    assert len(collector.got) == 2


async def test_collector_outage_and_dropped_spans_appear_in_metrics(
    api: Api, collector: FakeReceiver, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    collector.answer = unavailable
    await a_cancelled_run(api)
    await metrics_become(api, export_failing=1, spans_sent_total=0)
    assert "cannot export to traces_url: it answered 503; retrying" in caplog.text
    collector.answer = None
    await metrics_become(api, export_failing=0, spans_sent_total=2, spans_dropped_total=0)
    assert len({got.body for got in collector.got}) == 1

    collector.statuses = [401]
    await a_cancelled_run(api)
    await metrics_become(api, export_failing=1, spans_sent_total=2, spans_dropped_total=2)

    collector.answer = unavailable
    await trace_of(collector, await a_cancelled_run(api))
    waiting = await a_cancelled_run(api)
    with monkeypatch.context() as patch:
        patch.setattr(exporter, "_AGE_MAX_MS", 0)
        await until(lambda: "the traces of 1 runs are dropped" in caplog.text, 60)
    await metrics_become(api, spans_dropped_total=2 + 2 + 1)  # the last one counts the run that was never tried
    await trace_of(collector, await a_cancelled_run(api))
    assert waiting not in traces_of(collector)


async def test_partial_success_does_not_mark_the_export_as_failing(api: Api, collector: FakeReceiver) -> None:
    async def partly(request: web.Request) -> web.Response:
        return web.json_response({"partialSuccess": {"rejectedSpans": "1"}})

    collector.answer = partly
    await a_cancelled_run(api)
    await metrics_become(api, spans_sent_total=1, spans_dropped_total=1)
    assert samples_in((await api.call("GET", "/metrics"))[1])["pistage_trace_export_failing"] == 0


async def test_a_run_that_cannot_be_read_does_not_stop_the_export(
    api: Api, collector: FakeReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(trace_queries, "_ATTEMPTS", "damaged")
        assert (await trace_of(collector, await a_cancelled_run(api))).shape == {}
    assert (await trace_of(collector, await a_cancelled_run(api))).shape == {"main": {}}


async def a_backlog(api: Api, collector: FakeReceiver) -> set[str]:
    """Export one run, then make the collector fail, and return the ids of two runs that wait for export."""
    await trace_of(collector, await a_cancelled_run(api))
    collector.answer = unavailable
    await trace_of(collector, tried := await a_cancelled_run(api))
    return {tried, await a_cancelled_run(api)}


async def test_the_next_leader_exports_the_backlog(collector: FakeReceiver, tmp_path: Path) -> None:
    async with three_masters(tmp_path, traces_url=collector.url) as masters:
        waiting = await a_backlog(await masters.leader(), collector)
        await masters.stop((await masters.leader()).url)
        collector.answer, collector.got = None, []
        await collector.until(lambda _: waiting <= traces_of(collector).keys())


async def test_history_compaction_waits_for_the_backlog(collector: FakeReceiver, tmp_path: Path) -> None:
    async with a_master(tmp_path, traces_url=collector.url, compact_after=0.001) as api:
        waiting = await a_backlog(api, collector)
        replica = context_of(api).replica

        async def compacted() -> set[str]:
            async with replica.reader.single() as snapshot:
                return {run_id for (run_id,) in await snapshot.rows("SELECT run_id FROM compacted_run")}

        await HistoryCompactor(replica, after_s=-60, is_traced=True).compact_due()
        assert not waiting & await compacted()
        collector.answer, collector.got = None, []
        await collector.until(lambda _: waiting <= traces_of(collector).keys())
        await until(compacted, 120, is_there=waiting.issubset)


async def test_backlog_is_exported_after_a_real_restore_but_not_after_a_trial(
    api: Api, collector: FakeReceiver, tmp_path: Path
) -> None:
    waiting = await a_backlog(api, collector)
    snapshot = await save_snapshot(api, tmp_path / "snapshot")
    restore(tmp_path / "trial", snapshot, is_trial=True)
    restore(tmp_path / "real", snapshot)
    async with (
        a_receiver() as of_trial,
        a_receiver() as of_real,
        a_master(tmp_path / "trial", traces_url=of_trial.url),
        a_master(tmp_path / "real", traces_url=of_real.url) as restored,
    ):
        await trace_of(of_real, later := await a_cancelled_run(restored))
    assert (traces_of(of_real).keys(), of_trial.got) == ({*waiting, later}, [])


async def test_leader_exports_even_if_older_masters_cannot_store_progress(
    collector: FakeReceiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 4)
    async with a_master(tmp_path, traces_url=collector.url) as api:
        for _ in range(2):
            await trace_of(collector, await a_cancelled_run(api))
        async with context_of(api).replica.reader.single() as snapshot:
            assert await trace_queries.cursor(snapshot) is None
    assert [len(spans_in(got.body)) for got in collector.got] == [2, 2]


async def export(endpoint: OtlpEndpoint) -> ExportResult:
    async with aiohttp.ClientSession() as session:
        return await endpoint.export(session, SPANS)


@each(
    ("status", "body", "rejected"),
    [
        *((200, body, 0) for body in ("", "{}", '{"partialSuccess": {}}', '{"partialSuccess": null}', "[" * 200_000)),
        (200, '{"partialSuccess": {"errorMessage": "a warning"}}', 0),
        (200, '{"partialSuccess": {"rejectedSpans": "2"}}', 2),
        (200, '{"partialSuccess": {"rejectedSpans": 99}}', 3),
        *((status, "<html>", 3) for status in (307, 400, 401, 404, 408, 413, 500)),
        *((status, "<html>", None) for status in (429, 502, 503, 504)),
    ],
)
async def test_only_statuses_that_otlp_allows_are_retried(
    status: int, body: str, rejected: int | None, collector: FakeReceiver
) -> None:
    async def answer(request: web.Request) -> web.Response:
        assert (request.path, request.content_type) == ("/v1/traces", "application/json")
        return web.Response(status=status, text=body, headers={"Retry-After": "7", "Location": collector.url})

    collector.answer = answer
    result = await export(OtlpEndpoint(collector.url, None))
    expected = (True, 7000, 0) if rejected is None else (False, None, rejected)
    assert (result.is_retryable, result.retry_after_ms, result.rejected) == expected
    assert bool(result.problem) == (rejected != 0)


async def test_request_without_a_response_is_retried(collector: FakeReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    async def disconnect(request: web.Request) -> web.Response:
        request.transport.abort()
        return web.Response()

    collector.answer = disconnect
    assert (await export(OtlpEndpoint(collector.url, None))).is_retryable
    collector.answer = lambda _: asyncio.Future()
    monkeypatch.setattr(otlp, "_TIMEOUT", aiohttp.ClientTimeout(total=0.05))
    result = await export(OtlpEndpoint(collector.url, None))
    assert (result.is_retryable, result.problem[:16]) == (True, "no answer within")


async def test_collector_key_can_be_rotated_and_is_never_logged(collector: FakeReceiver, tmp_path: Path) -> None:
    async def refuse(request: web.Request) -> web.Response:
        return web.json_response({"message": f"unknown: {request.headers['Authorization']}"}, status=401)

    collector.answer = refuse
    (file := tmp_path / "headers").write_text("Authorization: Bearer first")
    endpoint = OtlpEndpoint(collector.url, file)
    file.write_text("# rotated\r\n\r\nAuthorization: Bearer a:b\r\n", encoding="utf-8-sig")
    assert (await export(endpoint)).problem == "it answered 401: 'unknown: Bearer ***'"
    assert "Bearer a:b" in collector.got[0].headers.values()
    file.unlink()
    assert (await export(endpoint)).is_retryable


@each("line", ["private", "key=private", "Bearer private:x", "Host: private", "Key: privateé"])
async def test_a_master_refuses_wrong_headers_without_quoting_them(
    line: str, collector: FakeReceiver, tmp_path: Path
) -> None:
    (file := tmp_path / "headers").write_text(f"A: b\n{line}")
    with pytest.raises(PistageError, match="headers:2: this header cannot be sent") as refused:
        async with a_master(tmp_path / "m", traces_url=collector.url, traces_headers_file=file):
            pass
    assert "private" not in str(refused.value)

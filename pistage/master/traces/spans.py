"""Builds the trace spans of a finished run, following OpenTelemetry's semantic conventions for CI/CD.

Spans contain no reasons, notes or commands, because those may quote parameters and logs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from sqlite3 import Row
from typing import Final

from yarl import URL

from pistage.core.definition.planner.expansion import default_name
from pistage.core.model import State
from pistage.core.phases import Phase, PhaseInterval, totals_ms
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.values.parameters import loads
from pistage.master.state.database import Reader
from pistage.master.state.queries import phase_queries, trace_queries
from pistage.master.traces.otlp import Attributes, TraceSpan
from pistage.wire.trace_ids import span_id_of, trace_id_of

_RESULTS: Final[Mapping[str, str]] = {
    State.SUCCEEDED: "success",
    State.SKIPPED: "skip",
    State.CANCELLED: "cancellation",
}
#: Failure classes that are not listed here are infrastructure faults, and are reported as "error".
_FAILURES: Final[Mapping[str, str]] = {
    FailureClass.FAILURE: "failure",
    FailureClass.OOM: "failure",
    FailureClass.TIMEOUT: "timeout",
}
_PHASE_MIN_MS: Final = 100  # shorter phases appear only in the attributes of their task


async def load_spans(reader: Reader, run_id: str, url_of_run: Callable[[str, str], str]) -> AsyncIterator[TraceSpan]:
    """Yield the spans of a run, parents first.

    Attempts are loaded one at a time, and no database connection is held while yielding.
    """
    async with reader.snapshot() as snapshot:
        run, tasks = await trace_queries.run_with_tasks(snapshot, run_id)
        times = await phase_queries.load_times(snapshot, run_id)
    if run is None:
        return
    url = URL(url_of_run(run["project"], run_id))
    root = _run_span(run, url)
    yield root
    parents: dict[int | None, TraceSpan] = {None: root}  # by task position; None is the parent of top-level tasks
    # The jobs of a matrix share the plan of their matrix task, so its step names are loaded only once for all of them.
    step_names_position = None  # the position of the task that `step_names` was loaded from
    step_names = {}
    for task, name in zip(tasks, _task_names(tasks, run["source"]), strict=True):
        position = task["position"]
        parent = parents[task["parent"]]
        plan_position = position if task["leg_of"] is None else task["leg_of"]  # `leg_of` is a job's matrix task
        async with reader.snapshot() as snapshot:
            attempts = await trace_queries.attempts(snapshot, run_id, position)
            if attempts and step_names_position != plan_position:
                step_names = _step_names(await trace_queries.plan_of_task(snapshot, run_id, plan_position))
                step_names_position = plan_position
        phases = times.phases_of(task["name"])
        # A name that `_task_names` has hidden must not appear in the URL either.
        task_url = url.update_query(task=name) if name == task["name"] else url
        attributes = {
            "cicd.pipeline.task.name": name,
            "cicd.pipeline.task.run.id": f"{run_id}/{position}",
            "cicd.pipeline.task.run.url.full": str(task_url),
            **_outcome("cicd.pipeline.task.run.result", task["state"], task["failure"]),
            **(_placement(attempts[-1]) if attempts else {}),
            "pistage.task.reused_from": task["kept_from"],  # the earlier run that supplied the task's result
            **{f"pistage.phase.{phase}_ms": ms for phase, ms in totals_ms(phases).items()},
        }
        task_span = _child(parent, span_id_of(run_id, position), name, task, attributes)
        parents[position] = task_span
        yield task_span
        async for span in _below_task(reader, task_span, attempts, step_names):
            yield span
        if attempts:
            for span in _phase_spans(task_span, phases, outer=parent):
                yield span


def _phase_spans(task: TraceSpan, phases: Sequence[PhaseInterval], *, outer: TraceSpan) -> Iterator[TraceSpan]:
    """Yield a span for each notable phase of a task other than its steps, such as the wait for an agent.

    A task's span starts when the task is first assigned to an agent. A phase that began earlier would not fit into that
    span, so it becomes a child of `outer`, the task's own parent.
    """
    for number, one in enumerate(phases):
        if one.phase is not Phase.STEP and one.end - one.start >= _PHASE_MIN_MS:
            parent = outer if one.start < task.start else task
            times = {"started_at": one.start, "finished_at": one.end}
            attributes = {"pistage.phase": one.phase.value, "pistage.task": task.name}
            yield _child(parent, span_id_of(task.id, number), one.phase.replace("_", " "), times, attributes)


async def _below_task(
    reader: Reader, task: TraceSpan, attempts: Sequence[Row], step_names: Mapping[str, str]
) -> AsyncIterator[TraceSpan]:
    """Yield the trace spans for the steps of a task.

    If the task had several attempts, each attempt also gets a span, which is the parent of that attempt's step spans.
    """
    for attempt in attempts:
        # `is_returned` marks an attempt that was moved to another agent before it started.
        parent = task
        if len(attempts) > 1:
            key = "pistage.attempt.result"
            result = {key: "moved"} if attempt["is_returned"] else _outcome(key, attempt["state"], attempt["failure"])
            attributes = {**_placement(attempt), **result}
            parent = _child(task, span_id_of(attempt["id"]), f"attempt {attempt['number']}", attempt, attributes)
            yield parent
        if attempt["is_returned"]:  # no step was started
            continue
        async with reader.single() as snapshot:
            steps = await trace_queries.steps(snapshot, attempt["id"])
        for step in steps:
            if name := step_names.get(step["id"]):  # a step that is not in `step_names` is a service
                result = _outcome("pistage.step.result", step["state"], step["failure"] or attempt["failure"])
                attributes = {"pistage.step.id": step["id"], "process.exit.code": step["exit_code"], **result}
                yield _child(parent, span_id_of(attempt["id"], step["id"]), name, step, attributes)


def _run_span(run: Row, url: URL) -> TraceSpan:
    return TraceSpan(
        trace_id=trace_id_of(run["id"]),
        id=span_id_of(run["id"]),
        name=f"RUN {run['name']}",
        start=min(run["created_at"], run["finished_at"]),
        end=run["finished_at"],
        attributes={
            "cicd.pipeline.name": run["name"],
            "cicd.pipeline.action.name": "RUN",
            "cicd.pipeline.run.id": run["id"],
            "cicd.pipeline.run.url.full": str(url),
            **_outcome("cicd.pipeline.result", run["state"], None),
            "vcs.repository.name": run["repository"],
            "vcs.ref.head.name": (run["git_ref"] or "").removeprefix("refs/heads/").removeprefix("refs/tags/"),
            "vcs.ref.head.revision": run["git_commit"],
            "vcs.change.id": str(run["pull_request"] or ""),
            "pistage.project": run["project"],
            "pistage.queue": run["queue"],
            "pistage.run.number": run["number"],
            "pistage.run.retry_of": run["retry_of"],
        },
    )


def _child(
    parent: TraceSpan, span_id: str, name: str, row: Row | Mapping[str, int], attributes: Attributes
) -> TraceSpan:
    """Return a child span, clamped to its parent's time range in case an agent's clock was wrong.

    `row` supplies `started_at` and `finished_at`. Work that never started gets a duration of zero.
    """
    end = _clamped(row["finished_at"] or parent.end, earliest=parent.start, latest=parent.end)
    start = _clamped(row["started_at"] or end, earliest=parent.start, latest=end)
    ids = {"trace_id": parent.trace_id, "id": span_id, "parent_id": parent.id}
    return TraceSpan(**ids, name=name, start=start, end=end, attributes=attributes)


def _clamped(at: int, *, earliest: int, latest: int) -> int:
    return min(max(at, earliest), latest)


def _outcome(key: str, state: str, failure: str | None) -> Attributes:
    """Return the attribute `key` with OpenTelemetry's name for the result, and `error.type` for a failure."""
    if state in _RESULTS:
        return {key: _RESULTS[state]}
    failure = FailureClass.LOST if state == State.LOST else failure or FailureClass.FAILURE
    return {key: _FAILURES.get(failure, "error"), "error.type": failure}


def _placement(attempt: Row) -> Attributes:
    worker = {"cicd.worker.id": attempt["agent_id"], "cicd.worker.name": attempt["agent"]}
    return {**worker, "pistage.runtime": attempt["runtime"], "pistage.attempt.number": attempt["number"]}


def _task_names(tasks: Sequence[Row], source: str) -> Iterator[str]:
    """Yield the span name of each task.

    A matrix job is named after its values. A value that does not appear in `source`, the text of the pipeline file, may
    come from a parameter or an output, and must not be exported. The name then gets a number instead, as in `deploy:#2`
    for the second job of `deploy`.

    If the job calls another pipeline, the names of the called tasks start with the job's exported name.
    """
    # By position: a task's real name and its exported name. A child's real name starts with that of its parent.
    names: dict[int | None, tuple[str, str]] = {None: ("", "")}
    counts = Counter[int | None]()  # the children seen so far, by the position of their parent
    for task in tasks:
        parent = task["parent"]
        counts[parent] += 1
        real_parent_name, exported_parent_name = names[parent]
        values = {} if parent is None else texts_of(loads(task["matrix"] or "{}"))
        is_literal = all(text in source for text in values.values())
        suffix = task["name"].removeprefix(real_parent_name) if is_literal else f":#{counts[parent]}"
        name = exported_parent_name + suffix
        names[task["position"]] = task["name"], name
        yield name


def _step_names(task: Task | None) -> dict[str, str]:
    """Return the span name of each step, by step id.

    An unnamed step is normally named after its command, which may contain parameter values, so it is numbered instead.
    """
    steps = task.steps() if task else ()
    return {step.id: f"step {step.id}" if step.name == default_name(step) else step.name for step in steps}

"""Builds the trace spans of a finished run, following OpenTelemetry's semantic conventions for CI/CD.

    run
      task                 a matrix job or a called task is the child of another task
        attempt            only if the task had several
          step
        phase              such as the wait for an agent; a sibling of the task if it began before the task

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
from pistage.master.state.database import Reader, Snapshot
from pistage.master.state.queries import phase_queries, trace_queries
from pistage.master.traces.otlp import Attributes, TraceSpan
from pistage.value import Frozen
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
    step_names = _StepNameCache()
    for task, name in zip(tasks, _task_names(tasks, run["source"]), strict=True):
        parent = parents[task["parent"]]
        async with reader.snapshot() as snapshot:
            attempts = await trace_queries.attempts(snapshot, run_id, task["position"])
            if attempts:
                await step_names.load(snapshot, run_id, task)
        phases = times.phases_of(task["name"])
        attributes = _task_attributes(task, name, run_id=run_id, run_url=url, attempts=attempts, phases=phases)
        task_span = _child(parent, span_id_of(run_id, task["position"]), name, task, attributes)
        parents[task["position"]] = task_span
        yield task_span
        async for span in _attempt_and_step_spans(reader, task_span, attempts, step_names.by_step_id):
            yield span
        if attempts:
            for span in _phase_spans(task_span, phases, outer=parent):
                yield span


class _StepNameCache:
    """Holds the span names of one task's steps. The jobs of a matrix share one plan, which is thus loaded only once."""

    def __init__(self) -> None:
        self.by_step_id: dict[str, str] = {}
        self._position: int | None = None  # of the task whose plan was loaded

    async def load(self, snapshot: Snapshot, run_id: str, task: Row) -> None:
        matrix_position = task["leg_of"]  # NULL unless the task is a matrix job
        position = task["position"] if matrix_position is None else matrix_position
        if position != self._position:
            self.by_step_id = _step_names(await trace_queries.plan_of_task(snapshot, run_id, position))
            self._position = position


def _task_attributes(
    task: Row, span_name: str, *, run_id: str, run_url: URL, attempts: Sequence[Row], phases: Sequence[PhaseInterval]
) -> Attributes:
    # A name that `_task_names` has hidden must not appear in the URL either.
    url = run_url.update_query(task=span_name) if span_name == task["name"] else run_url
    return {
        "cicd.pipeline.task.name": span_name,
        "cicd.pipeline.task.run.id": f"{run_id}/{task['position']}",
        "cicd.pipeline.task.run.url.full": str(url),
        **_outcome("cicd.pipeline.task.run.result", task["state"], task["failure"]),
        **(_placement(attempts[-1]) if attempts else {}),
        "pistage.task.reused_from": task["kept_from"],  # the earlier run that supplied the task's result
        **{f"pistage.phase.{phase}_ms": ms for phase, ms in totals_ms(phases).items()},
    }


def _phase_spans(task: TraceSpan, phases: Sequence[PhaseInterval], *, outer: TraceSpan) -> Iterator[TraceSpan]:
    """Yield a span for each notable phase of a task other than its steps, such as the wait for an agent.

    A task's span starts when the task is first assigned to an agent. A phase that began earlier would not fit into that
    span, so it becomes a child of `outer`, the task's own parent.
    """
    for number, interval in enumerate(phases):
        if interval.phase is Phase.STEP or interval.end - interval.start < _PHASE_MIN_MS:
            continue
        parent = outer if interval.start < task.start else task
        times = {"started_at": interval.start, "finished_at": interval.end}
        attributes = {"pistage.phase": interval.phase.value, "pistage.task": task.name}
        yield _child(parent, span_id_of(task.id, number), interval.phase.replace("_", " "), times, attributes)


async def _attempt_and_step_spans(
    reader: Reader, task: TraceSpan, attempts: Sequence[Row], step_names: Mapping[str, str]
) -> AsyncIterator[TraceSpan]:
    """Yield the trace spans for the steps of a task.

    If the task had several attempts, each attempt also gets a span, which is the parent of that attempt's step spans.
    """
    for attempt in attempts:
        parent = task
        if len(attempts) > 1:
            parent = _attempt_span(task, attempt)
            yield parent
        if attempt["is_returned"]:  # it was moved to another agent before any step started
            continue
        async with reader.single() as snapshot:
            steps = await trace_queries.steps(snapshot, attempt["id"])
        for step in steps:
            if name := step_names.get(step["id"]):  # a step that is not in `step_names` is a service
                result = _outcome("pistage.step.result", step["state"], step["failure"] or attempt["failure"])
                attributes = {"pistage.step.id": step["id"], "process.exit.code": step["exit_code"], **result}
                yield _child(parent, span_id_of(attempt["id"], step["id"]), name, step, attributes)


def _attempt_span(task: TraceSpan, attempt: Row) -> TraceSpan:
    key = "pistage.attempt.result"
    result = {key: "moved"} if attempt["is_returned"] else _outcome(key, attempt["state"], attempt["failure"])
    attributes = {**_placement(attempt), **result}
    return _child(task, span_id_of(attempt["id"]), f"attempt {attempt['number']}", attempt, attributes)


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


class _TaskName(Frozen):
    real: str
    exported: str


def _task_names(tasks: Sequence[Row], source: str) -> Iterator[str]:
    """Yield the span name of each task.

    A matrix job is named after its values. A value that does not appear in `source`, the text of the pipeline file, may
    come from a parameter or an output, and must not be exported. The name then gets a number instead, as in `deploy:#2`
    for the second job of `deploy`.

    If the job calls another pipeline, the names of the called tasks start with the job's exported name.
    """
    names: dict[int | None, _TaskName] = {None: _TaskName(real="", exported="")}  # by position
    child_counts = Counter[int | None]()  # the children seen so far, by the position of their parent
    for task in tasks:
        parent = task["parent"]
        child_counts[parent] += 1
        parent_name = names[parent]
        values = {} if parent is None else texts_of(loads(task["matrix"] or "{}"))
        if all(text in source for text in values.values()):
            suffix = task["name"].removeprefix(parent_name.real)  # a child's name starts with that of its parent
        else:
            suffix = f":#{child_counts[parent]}"
        name = _TaskName(real=task["name"], exported=parent_name.exported + suffix)
        names[task["position"]] = name
        yield name.exported


def _step_names(task: Task | None) -> dict[str, str]:
    """Return the span name of each step, by step id.

    An unnamed step is normally named after its command, which may contain parameter values, so it is numbered instead.
    """
    steps = task.steps() if task else ()
    return {step.id: f"step {step.id}" if step.name == default_name(step) else step.name for step in steps}

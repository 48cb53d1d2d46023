"""Partial retries and rollbacks: decides which tasks of a finished run keep their results and which run again."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

from pistage.core.model import State
from pistage.core.plans.calls import tasks_within
from pistage.core.plans.dependents import all_needs_of
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace

_NAMED_MAX = 20
#: Tasks in these states must run again. Skipped is not included, because a skip follows from the state of other tasks.
_FAILED = frozenset({State.FAILED, State.LOST, State.CANCELLED})


class RetryCandidate(Frozen):
    """A task of a run that is being retried, with what is needed to decide whether it runs again or retains its result.

    Tasks with the same `gang` share networks or volumes, and therefore run on one agent.
    """

    name: str
    state: State
    needs: tuple[str, ...] = ()
    gang: str | None = None
    leg_of: str | None = None  # for a matrix job, the name of the matrix task, which depends on the job
    called_by: str | None = None
    is_skip_planned: bool = False  # skipped during planning: the task never runs, and no task waits for it
    lacks_files_of: tuple[str, ...] = ()  # tasks whose artifacts this task needs, but which have been removed
    is_replaced: bool = False  # the task deployed, and a newer deployment to that environment has started since
    has_replaced_runs: bool = False  # the task waited for runs that have been replaced since, or are about to be


def kept_when_retrying_failed(tasks: Sequence[RetryCandidate]) -> tuple[str, ...]:
    """Return the tasks that keep their results when the failed tasks, and all tasks that they affect, are retried.

    Raise a `conflict` error if no task failed.
    """
    failed = [task.name for task in tasks if task.state in _FAILED]
    if not failed:
        raise PistageError(
            Code.CONFLICT,
            "no task of the run has failed, so there is nothing to retry",
            hint="retry the whole run, or start from a task with --from TASK",
        )
    return _kept_when_rerunning(tasks, failed)


def kept_when_retrying_from(tasks: Sequence[RetryCandidate], start: str) -> tuple[str, ...]:
    """Return the tasks that need not run again when a user retries a run from the task `start`.

    The retry reruns `start`, the failed tasks, and every task that these affect, such as their dependents. The returned
    tasks keep their earlier results.

    Raise a `not_found` error if there is no task `start`, and a `conflict` error if the plan skips that task.
    """
    found = next((task for task in tasks if task.name == start), None)
    if found is None:
        known = ", ".join(task.name for task in tasks[:_NAMED_MAX])
        more = ", …" if len(tasks) > _NAMED_MAX else ""
        raise PistageError(Code.NOT_FOUND, f"the run has no task {start!r}", hint=f"it has {known}{more}")
    if found.is_skip_planned:
        raise PistageError(
            Code.CONFLICT,
            f"task {start!r} is skipped by the plan, also in a retry",
            hint="submit the pipeline again with other parameters or another start task",
        )
    failed = [task.name for task in tasks if task.state in _FAILED]
    return _kept_when_rerunning(tasks, [*_with_parts(tasks, start), *failed])


def kept_when_rolling_back(
    tasks: Sequence[RetryCandidate], start: str, title: str, *, keeps_failures: bool = False
) -> tuple[str, ...]:
    """Return the tasks that need not run again when an environment is rolled back to an earlier run.

    A rollback repeats the deployment task `start` of that run. The returned tasks are those that succeeded and that
    repeating `start` does not affect. They keep their results. With `keeps_failures`, so do the failed tasks that
    `start` depends on, so that `start` gets exactly the inputs that it had in the earlier run.

    Raise a `conflict` error if the rollback needs artifacts that have been removed. `title` names the earlier run in
    that error.
    """
    seeds = [start, *(task.name for task in tasks if task.leg_of == start)]  # `start` and its matrix jobs
    # A retry would rebuild removed artifacts, but a rollback must deploy the originals. So their producers are not
    # rerun for that reason, and the rollback is refused instead.
    again = _run_again([replace(task, lacks_files_of=()) for task in tasks], seeds)
    repeated = [task for task in tasks if task.name in again]
    # The tasks whose removed artifacts the rollback needs, and which do not run again anyway.
    producers = sorted({producer for task in repeated for producer in task.lacks_files_of} - again)
    if producers:
        message = f"the artifacts of {producers[0]!r} in {title} were removed, so that run cannot be deployed again"
        raise PistageError(Code.CONFLICT, message, hint="name another run with --to, or revert the commit and push")
    upstream = _with_upstream(tasks, {start}) if keeps_failures else set()
    kept = []
    for task in tasks:
        is_kept_failure = task.state in _FAILED and task.name in upstream
        if (task.state is State.SUCCEEDED or is_kept_failure) and task.name not in again:
            kept.append(task.name)
    return tuple(kept)


def kept_when_repeating_rollback(
    tasks: Sequence[RetryCandidate], kept: Sequence[str], start: str, title: str, *, keeps_failures: bool
) -> tuple[str, ...]:
    """Return the tasks that keep their results when a rollback run is itself retried.

    `kept` is what an ordinary retry would keep. If the deployment task `start` runs again, the tasks that it depends on
    are added, such as a build, so that it deploys the same release. The other arguments and the errors are those of
    `kept_when_rolling_back`.
    """
    if start in kept:
        return tuple(kept)
    upstream = _with_upstream(tasks, {start})
    kept_by_rollback = kept_when_rolling_back(tasks, start, title, keeps_failures=keeps_failures)
    inputs = [name for name in kept_by_rollback if name in upstream]
    return tuple(dict.fromkeys((*kept, *inputs)))


def also_repeated(tasks: Sequence[RetryCandidate], kept: Sequence[str], start: str | None) -> list[str]:
    """Return the succeeded tasks and jobs that a partial retry reruns although the user would not expect it.

    The user expects the failed tasks, `start` and their dependents. Others rerun, for example, to recreate volumes or
    removed artifacts. Matrix tasks and calls are left out, because they only stand for their members.
    """
    seeds = [task.name for task in tasks if task.state in _FAILED]
    if start:
        seeds += _with_parts(tasks, start)
    # Without shared volumes and removed artifacts, only the dependencies cause reruns.
    expected = _run_again([replace(task, gang=None, lacks_files_of=()) for task in tasks], seeds)
    matrices_and_calls = {task.leg_of for task in tasks} | {task.called_by for task in tasks}
    left_out = {*expected, *kept, *matrices_and_calls}
    return [task.name for task in tasks if task.state is State.SUCCEEDED and task.name not in left_out]


def _with_parts(tasks: Sequence[RetryCandidate], start: str) -> list[str]:
    """Return a task with its matrix jobs, or a call with the tasks within it."""
    return [start, *tasks_within({start}, {task.name: task.leg_of or task.called_by for task in tasks})]


def _kept_when_rerunning(tasks: Sequence[RetryCandidate], seeds: Sequence[str]) -> tuple[str, ...]:
    """Return the succeeded tasks that keep their results if the tasks `seeds` are rerun."""
    again = _run_again(tasks, [*seeds, *(task.name for task in tasks if task.has_replaced_runs)])
    # Repeating a deployment reruns its dependents, which may rely on further replaced deployments.
    while replaced := _replaced_before(tasks, again):
        again = _run_again(tasks, [*again, *replaced])
    return tuple(task.name for task in tasks if task.state is State.SUCCEEDED and task.name not in again)


def _replaced_before(tasks: Sequence[RetryCandidate], again: set[str]) -> set[str]:
    """Return the deployment tasks that a retry must repeat because a newer deployment replaced theirs.

    `again` holds the tasks that the retry reruns anyway. A deployment task is returned only if a task in `again`
    depends on it, directly or indirectly, and would otherwise run against the wrong deployed version.
    """
    upstream = _with_upstream(tasks, again)
    return {task.name for task in tasks if task.is_replaced and task.name in upstream} - again


def _with_upstream(tasks: Sequence[RetryCandidate], names: set[str]) -> set[str]:
    """Return `names` and all tasks that they depend on, directly or indirectly. A matrix depends on its jobs."""
    needs = {task.name: list(task.needs) for task in tasks}
    for task in tasks:
        if task.leg_of is not None:
            needs[task.leg_of].append(task.name)
    return all_needs_of(names, needs)


def _run_again(tasks: Sequence[RetryCandidate], seeds: Sequence[str]) -> set[str]:
    """Return all tasks that a retry must rerun if it reruns the tasks in `seeds`.

    Rerunning a task also requires rerunning:

    - the tasks that depend on it;
    - the tasks that share networks or volumes with it, because the new run gets new networks and empty volumes;
    - the tasks that produced artifacts which it needs and which have since been removed.
    """
    also_reruns: dict[str, list[str]] = {}  # for each task, the tasks that its rerun directly requires
    gangs: dict[str, list[str]] = {}  # the members of each gang
    gang_of: dict[str, str] = {}
    for task in tasks:
        if task.is_skip_planned:
            continue
        for need in task.needs:
            also_reruns.setdefault(need, []).append(task.name)
        also_reruns.setdefault(task.name, []).extend(task.lacks_files_of)
        if task.leg_of is not None:
            also_reruns.setdefault(task.name, []).append(task.leg_of)
        if task.gang is not None:
            gangs.setdefault(task.gang, []).append(task.name)
            gang_of[task.name] = task.gang

    def brought_by(name: str) -> Iterator[str]:
        yield from also_reruns.get(name, ())
        if name in gang_of:
            yield from gangs.pop(gang_of[name], ())  # pop, so that each group of co-located tasks is visited once

    found = set(seeds)
    waiting = deque(seeds)
    while waiting:
        for name in brought_by(waiting.popleft()):
            if name not in found:
                found.add(name)
                waiting.append(name)
    return found

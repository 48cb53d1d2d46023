"""Path filters (`paths`): a task is skipped only if its last run passed with the same definition and the same files.

The filters are applied in three stages:

1. `fingerprints_of` hashes each task's definition with its `paths` patterns. A filter on the whole pipeline has a
   fingerprint too, with `WHOLE_FILE` in place of a task name, and with one hash for each task.
2. `commits_to_compare` names the commits of the earlier results with the same fingerprints. The caller diffs them.
3. `with_skips` finds the earlier results that still hold, and skips their tasks unless another task needs them.

A task's *sources* are the tasks from which it gets files or outputs. An earlier result *holds* if neither the task nor
its sources have changed since, in their definitions or their files. Such a result is either a pass, or records that the
task's runtime condition was false. A failure never holds.

For example, `test` gets an artifact from `build`. If only the files of `test` change, the result of `build` holds, but
`build` runs anyway, because `test` needs the artifact. If the files of `build` change, neither result holds.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from functools import cache
from typing import Final

from pistage.core import codec
from pistage.core.bounded_cache import compile_regex
from pistage.core.definition.planner.graph import Needs, all_upstream_of, with_needs_past_skipped
from pistage.core.definition.repository.filters import ChangedFiles, NameFilter
from pistage.core.definition.repository.job_paths import Patterns, patterns_of_jobs
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.plans.calls import calls_around, tasks_within
from pistage.core.plans.deployment_tests import tests_of
from pistage.core.plans.fingerprints import WHOLE_FILE, Fingerprint, UnchangedJobs
from pistage.core.plans.plan import Network, Plan, Task, Volume, When
from pistage.core.plans.runtime_expressions import LateKind, LateValue
from pistage.core.repositories.commits import Commit
from pistage.value import Frozen, replace

_SHORT_COMMIT_CHARS: Final = 7
_DIGEST_BYTES: Final = 16
_READ_BY_GIT: Final = ("**/.gitattributes", ".gitmodules")  # these files affect the content of a checkout


class LastResult(Frozen):
    """The latest result of a task, or of a whole pipeline file, on one Git ref.

    A `paths` filter uses this result to decide whether a new run can skip the task or file.

    The result comes from the last run in which the task was supposed to run. At `commit`, the files that
    affect the task are the same as in that run.
    """

    run_id: str
    title: str  # the run's title
    commit: str
    definitions: Set[str]  # the digests in that run's `Fingerprint`
    has_passed: bool  # succeeded, and no debug shell was opened in the run
    was_not_needed: bool = False  # its runtime condition was false, and no debug shell was opened in the run
    unsuccessful: Set[str] = frozenset()  # tasks of the run that did not succeed, except those that were not needed


class DataFlow(Frozen):
    """A graph of which tasks of a plan get files or outputs from which other tasks.

    Tasks that the plan already skips are left out. Files and outputs are tracked separately, because a skipped task
    still provides default values for its outputs, but provides no files.
    """

    tasks: Mapping[str, Task]
    files: Needs
    outputs: Needs
    sources: Needs  # union of `files` and `outputs`

    @staticmethod
    def of(plan: Plan) -> DataFlow:
        tasks = {task.name: task for task in plan.tasks if task.skip_reason is None}
        files = {name: tuple(_file_sources_of(task, tasks, plan.volumes)) for name, task in tasks.items()}
        # `task.late` holds the task's runtime expressions.
        read = {task.name: _tasks_read_by(task.late) & tasks.keys() for task in plan.tasks}
        callers = plan.callers
        # A task also depends on the outputs that the calls around it read.
        outputs: dict[str, tuple[str, ...]] = {}
        for name in tasks:
            read_by_calls = [read[call] for call in calls_around(name, callers)]
            outputs[name] = tuple(read[name].union(*read_by_calls))
        files = _with_calls_expanded(files, tasks, "artifacts")
        outputs = _with_calls_expanded(outputs, tasks, "outputs")
        sources = {name: (*files[name], *outputs[name]) for name in tasks}
        return DataFlow(tasks=tasks, files=files, outputs=outputs, sources=sources)

    def all_sources_of(self, names: Iterable[str]) -> frozenset[str]:
        """Return the tasks from which `names` get data, directly or indirectly."""
        return all_upstream_of(names, self.sources)


def fingerprints_of(plan: Plan, paths: Mapping[str, NameFilter]) -> tuple[Fingerprint, ...]:
    """Hash the task definitions, so that path filters can detect which tasks changed since their last run.

    `paths` holds the filters, keyed by task name, or by `WHOLE_FILE` for the filter of the whole pipeline. A task's
    hash also covers the tasks that it gets data from, directly or indirectly, because a change in those tasks can
    change its result.
    """
    if not paths:
        return ()
    flow = DataFlow.of(plan)
    digests = {name: _digest(plan, task, paths.get(name), paths.get(WHOLE_FILE)) for name, task in flow.tasks.items()}
    fingerprints = []
    # A task gets a fingerprint if it has `paths`. It also gets one if it reads outputs and a source has `paths`.
    candidates = [name for name in flow.tasks if name in paths or flow.outputs[name]]
    for name in candidates:
        sources = sorted(flow.all_sources_of([name]))
        if name in paths or any(source in paths for source in sources):
            digest = _digest_with_sources(name, sources, digests, paths)
            patterns = paths[name].patterns if name in paths else ()
            fingerprints.append(Fingerprint(task=name, definitions=(digest,), paths=patterns))
    if WHOLE_FILE in paths:
        fingerprints.append(
            Fingerprint(task=WHOLE_FILE, definitions=(*digests.values(),), paths=paths[WHOLE_FILE].patterns)
        )
    return tuple(fingerprints)


def with_changed_tasks(plan: Plan, found: Sequence[Fingerprint], names: Container[str]) -> tuple[Fingerprint, ...]:
    """Return the fingerprints `found`, plus those that the tasks with the key `changed` need.

    `changed` is another filter, which skips a task if the push changes no matching file. `names` are the tasks that
    have this key. Each of them that runs gets a fingerprint, so that later runs can find its result.

    That skip must not hide an earlier failure. If the task has not passed since an earlier commit, the planner stores
    that commit in `unchanged_since`. The task does not run, and its outcome depends on its result at that commit. It
    gets no fingerprint, because its new result would replace that one.
    """
    assert plan.git is not None, "only the plan of a commit has fingerprints"
    waiting = {task.name for task in plan.tasks if task.unchanged_since not in {"", plan.git.commit}}
    running = (task.name for task in plan.tasks if task.name in names and task.skip_reason is None)
    by_task = {name: Fingerprint(task=name, definitions=()) for name in running}
    by_task |= {one.task: one for one in found}  # a task that also has `paths` keeps its full fingerprint
    # `has_changed` means that the task has the key `changed`, not that anything has changed.
    return tuple(replace(one, has_changed=name in names) for name, one in by_task.items() if name not in waiting)


def commits_to_compare(plan: Plan, results: Mapping[str, LastResult]) -> list[str]:
    """Return the earlier commits that must be diffed against the plan's commit to apply the `paths` filters.

    These are the commits of the earlier runs whose results might allow a task to be skipped. The caller computes the
    diffs and passes them to `with_skips`.
    """
    usable = (_usable_result(one, results) for one in plan.fingerprints)
    return sorted({last.commit for last in usable if last})


def filters_of(plan: Plan, paths: Mapping[str, Patterns]) -> dict[str, tuple[Patterns, ...]]:
    """Map each task that has `paths` to its lists of patterns: one list, or with matrix values one for each job."""
    of_file = {WHOLE_FILE: (paths[WHOLE_FILE],)} if paths.get(WHOLE_FILE) else {}
    return {one.name: patterns_of_jobs(one, paths[one.name]) for one in plan.tasks if paths.get(one.name)} | of_file


def with_skips(plan: Plan, results: Mapping[str, LastResult], since: Mapping[str, Commit]) -> Plan:
    """Apply the `paths` filters to a plan: skip each task that passed earlier and whose files are unchanged.

    A task is not skipped if another task that will run needs its files or outputs, or if it tests a deployment that
    will run. For each skipped task, `plan.fingerprints` records the earlier run that justifies the skip.

    `results` holds the last result of each task. The keys of `since` are the earlier commits from `commits_to_compare`.
    Each value is the plan's commit, with the files that changed since that earlier commit.
    """
    flow = DataFlow.of(plan)
    filters = filters_of(plan, {one.task: one.paths for one in plan.fingerprints})
    holding = _holding_results(plan, flow, filters, results, since)
    tests = _tests_by_deployment(flow.tasks)
    skipped = _skipped_tasks(plan, flow, filters, holding.of_tasks, tests)

    reasons = {}
    fingerprints = []
    for fingerprint in plan.fingerprints:
        if fingerprint.task in skipped:
            last = skipped[fingerprint.task]
            reasons[fingerprint.task] = skip_reason_of(fingerprint, last)
            fingerprints.append(replace(fingerprint, relies_on=last.run_id))
        else:
            fingerprints.append(fingerprint)

    tasks = _with_fresh_tests(plan.tasks, tests, skipped)
    tasks = [replace(task, skip_reason=reasons[task.name]) if task.name in reasons else task for task in tasks]
    tasks = _with_unchanged_jobs(tasks, flow, tests, holding.of_some_jobs)
    # A skipped task waits for nothing, so the tasks that need it take over its dependencies.
    return replace(plan, tasks=with_needs_past_skipped(tasks), fingerprints=tuple(fingerprints))


def skip_reason_of(fingerprint: Fingerprint, last: LastResult) -> str:
    """Return the message that explains why a `paths` filter skipped a task, naming the earlier run in which the task
    passed.
    """
    return NameFilter(fingerprint.paths).unchanged_since(last.title)


def mask_commit(text: str, commit: str, mark: str = "\0") -> str:
    """Replace each full or abbreviated occurrence of a commit id in `text` with its length between two `mark`s.

    With the mark `#`, the commit `1a2b3c4d…` turns `app:1a2b3c4` into `app:#7#`.
    """
    return compile_regex(f"{re.escape(commit[:_SHORT_COMMIT_CHARS])}[0-9a-f]*").sub(
        lambda found: f"{mark}{len(found[0])}{mark}" if commit.startswith(found[0]) else found[0],
        text,
    )


def volumes_of(task: Task) -> set[str]:
    """Return the names of the volumes that a task mounts."""
    mounts = (mount for container in task.containers for mount in container.mounts)
    return {mount.source for mount in mounts if mount.kind == "volume"}


# --- fingerprints ---


def _digest(plan: Plan, task: Task, *paths: NameFilter | None) -> str:
    """Hash a task's planned definition, its volumes and networks, and the patterns of the filters `paths`.

    The commit id is masked. Otherwise a task that tags an image with the commit id would differ in every commit and
    never be skipped. `gang` is left out too. It only names the group of tasks with which this one shares an agent.
    `retried_once_begun` follows from the rest, and would make every such task differ from its plan of 0.7.0.
    """
    assert plan.git is not None, "only the plan of a commit has paths"
    commit = plan.git.as_seen.commit
    definition = (
        codec.to_json(Task, replace(task, gang=None, retried_once_begun=None)),
        *(codec.to_json(Volume, one) for one in plan.volumes if one.name in volumes_of(task)),
        *(codec.to_json(Network, one) for one in plan.networks if _joins_network(task, one.name)),
        codec.canonical_json([None if one is None else one.patterns for one in paths]),
    )
    return _hashed(mask_commit("\n".join(definition), commit))


def _digest_with_sources(
    name: str, sources: Sequence[str], digests: Mapping[str, str], paths: Mapping[str, NameFilter]
) -> str:
    """Combine the `digests` of the task `name` and of its `sources` into one digest."""
    covered = [digests[one] for one in (name, *sources)]
    # Earlier releases ignored the files of sources that have no `paths`. These markers change the digest, so that
    # results from those releases do not match.
    unfiltered = [f"files of {one}" for one in sources if one not in paths]
    return _hashed(" ".join([*covered, *unfiltered]))


def _hashed(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=_DIGEST_BYTES).hexdigest()


def _joins_network(task: Task, network: str) -> bool:
    return any(one.network == network for context in task.contexts for one in context.networks)


# --- which earlier results still hold ---


class _HoldingResults(Frozen):
    """The earlier results that still hold at a plan's commit, by task name."""

    of_tasks: dict[str, LastResult]  # a `paths` filter can skip only these tasks
    of_some_jobs: dict[str, UnchangedJobs]  # matrix tasks that passed, and in which the files of only some jobs changed


def _holding_results(
    plan: Plan,
    flow: DataFlow,
    filters: Mapping[str, Sequence[Patterns]],
    results: Mapping[str, LastResult],
    since: Mapping[str, Commit],
) -> _HoldingResults:
    """Find the earlier results that still hold at the plan's commit."""
    changes = {commit: ChangedFiles(one) for commit, one in since.items()}

    @cache
    def changed_patterns(commit: str, name: str) -> frozenset[Patterns]:
        """Return a task's lists of patterns that match a file changed since `commit`.

        `matches` returns None if it cannot tell. Such a list counts as changed.
        """
        lists = filters[name] if name in filters else _files_without_paths(flow.tasks[name])
        return frozenset(one for one in lists if changes[commit].matches(NameFilter(one)) is not False)

    def required_for(name: str) -> frozenset[str]:
        """Return the other tasks that must have succeeded in an earlier run for that run to justify skipping `name`.

        The success of the task `name` alone is not enough. With `may_fail` or `when: always`, a task can pass although
        its dependencies failed.
        """
        if name == WHOLE_FILE:
            return flow.all_sources_of(flow.tasks) | {task.name for task in flow.tasks.values() if task.deploys}
        return flow.all_sources_of({name})

    holding = {}
    unchanged_jobs = {}
    for one in plan.fingerprints:
        last = _usable_result(one, results)
        if last is None or not last.unsuccessful.isdisjoint(required_for(one.task)):
            continue
        sources = flow.all_sources_of({one.task} - {WHOLE_FILE})  # the whole file is no task, and has no sources
        if any(changed_patterns(last.commit, name) for name in sorted(sources)):
            continue
        # A task without `paths` is never skipped itself. It has a fingerprint because it reads its sources' outputs.
        changed = changed_patterns(last.commit, one.task) if one.paths else frozenset()
        if not changed:
            holding[one.task] = last
        elif last.has_passed:  # a matrix may have a list for each job, so some of its jobs may be unchanged
            unchanged = tuple(own for own in filters[one.task] if own not in changed)
            if unchanged:
                unchanged_jobs[one.task] = UnchangedJobs(paths=one.paths, patterns=unchanged, passed_in=last.title)
    return _HoldingResults(of_tasks=holding, of_some_jobs=unchanged_jobs)


def _usable_result(fingerprint: Fingerprint, results: Mapping[str, LastResult]) -> LastResult | None:
    """Return a task's last result if that result can justify skipping the task, otherwise None.

    The result is unusable if the task failed, or if the hashes in `fingerprint` show that the task's definition has
    changed since.

    The last result of a whole pipeline file stays usable even if tasks were removed from the file afterward.
    """
    last = results.get(fingerprint.task)
    if last is None:
        return None
    is_good = last.has_passed or last.was_not_needed
    return last if is_good and last.definitions >= set(fingerprint.definitions) else None


def _files_without_paths(task: Task) -> list[Patterns]:
    """Return the lists of patterns for the repository files that can affect a task that has no `paths` key.

    These are the files in its `reuse.paths` if it has `reuse`, and otherwise all files.
    """
    return [(*one, *_READ_BY_GIT) for one in patterns_of_jobs(task, task.reuse.paths)] if task.reuse else [("**",)]


# --- which tasks to skip ---


def _skipped_tasks(
    plan: Plan,
    flow: DataFlow,
    filters: Mapping[str, Sequence[Patterns]],
    holding: Mapping[str, LastResult],
    tests: Mapping[str, set[str]],
) -> dict[str, LastResult]:
    """Return the tasks to skip, each with the earlier result that justifies the skip.

    `holding` has the earlier results that still hold, by task. `tests` maps each deployment to the tasks that test it.

    A deployment that runs forces its tests to run, and a task of a call forces the call's other tasks. The results of
    forced tasks are dropped, which may force further tasks to run, so this repeats until nothing changes.
    """
    # The candidates for a skip: they have a filter, and their result that holds is a pass.
    passed = {name for name in holding.keys() & filters.keys() if holding[name].has_passed}
    while True:
        skipped = {name: holding[name] for name in _without_needed_sources(plan, flow, filters, holding, passed)}
        running_deployments = tests.keys() - skipped
        forced_tests = {test for name in running_deployments for test in tests[name]}
        due = {name for name in filters.keys() - skipped if _is_expected_to_run(holding.get(name))}
        due &= flow.tasks.keys()  # leaves out `WHOLE_FILE`, and the tasks that the plan already skips
        forced_by_calls = _tasks_of_running_calls(plan, due)
        dropped = (forced_tests | forced_by_calls) & holding.keys()
        if not dropped:
            return skipped
        holding = {name: holding[name] for name in holding.keys() - dropped}
        passed = passed - dropped


def _without_needed_sources(
    plan: Plan, flow: DataFlow, filters: Container[str], holding: Mapping[str, LastResult], passed: set[str]
) -> set[str]:
    """Return the tasks that can be skipped: those in `passed`, except those whose data another task needs.

    Two kinds of task are needed, and so are all of their sources:

    1. A task that has a fingerprint, but no earlier result that holds. It is not in `passed`, but its sources may be.
    2. A `source` that gives files to a `user` outside `passed`, which may run. This applies only if the source might
       otherwise be skipped, either by its own filter or as described in `_may_run_without`.
    """
    needed = {one.task for one in plan.fingerprints} - holding.keys() - {WHOLE_FILE}
    file_transfers = (
        (flow.tasks[source], flow.tasks[name]) for name in flow.tasks.keys() - passed for source in flow.files[name]
    )
    for source, user in file_transfers:
        if source.name in filters or _may_run_without(user, source):
            needed.add(source.name)
    return passed - needed - flow.all_sources_of(needed)


def _may_run_without(task: Task, source: Task) -> bool:
    """Return whether `task` might run even though `source`, a task whose files it needs, is skipped.

    This can happen if a third task's outputs decide whether `source` runs, but have no effect on `task`. When a path
    filter skips the third task, those outputs fall back to their defaults, which may skip `source` alone.
    """
    selectors = _selectors_of(source)
    return bool(selectors) and not selectors <= _selectors_of(task)


def _selectors_of(task: Task) -> set[str]:
    """Return the tasks whose outputs decide whether a task runs, or which matrix jobs it has."""
    return _tasks_read_by([one for one in _own_expressions(task) if one.kind in {LateKind.WHEN, LateKind.MATRIX}])


def _is_expected_to_run(holding_result: LastResult | None) -> bool:
    """Return whether a task that its filter does not skip is expected to run, given its earlier result that holds.

    The only exception is a result that holds without having passed. A failure never holds, so the task's runtime
    condition was false in that run, and is expected to be false again.
    """
    return holding_result is None or holding_result.has_passed


def _tasks_of_running_calls(plan: Plan, due: set[str]) -> set[str]:
    """Return all tasks of the calls that have `paths` and contain a task in `due`, the tasks that have to run.

    A call is a task that adds the tasks of another pipeline to the run. A task that runs may need the other tasks of
    its call for setup or cleanup. A failure handler does not count, because it runs only after a failure.
    """
    callers = plan.callers
    calls = {one.name for one in plan.tasks if one.call and one.call.has_paths}
    running = (one.name for one in plan.tasks if one.name in due and one.when is not When.FAILURE)
    running_calls = {call for name in running for call in calls_around(name, callers)}
    return tasks_within(calls & running_calls, callers)


def _tests_by_deployment(tasks: Mapping[str, Task]) -> dict[str, set[str]]:
    """Map each deployment to its tests: the tasks that need it, directly or indirectly, up to the next deployment.

    In the chain staging -> smoke -> production, the only test of `staging` is `smoke`.
    """
    needs = {name: task.needs for name, task in tasks.items()}
    deployments = {name for name, task in tasks.items() if task.deploys is not None}
    callers = {name: task.called_by for name, task in tasks.items()}
    return {name: tests_of(name, needs, deployments, callers) for name in deployments}


def _with_fresh_tests(tasks: Sequence[Task], tests: Mapping[str, set[str]], skipped: Iterable[str]) -> list[Task]:
    """Turn off result reuse for the tests of skipped deployments.

    An earlier result of such a test may be about a release that is no longer deployed.
    """
    fresh = {test for deployment in tests.keys() & skipped for test in tests[deployment]}
    return [_without_reuse(one) if one.name in fresh else one for one in tasks]


def _without_reuse(task: Task) -> Task:
    return task if task.reuse is None else replace(task, reuse=replace(task.reuse, is_fresh=True))


def _with_unchanged_jobs(
    tasks: Sequence[Task], flow: DataFlow, tests: Mapping[str, set[str]], unchanged_jobs: Mapping[str, UnchangedJobs]
) -> list[Task]:
    """Let each matrix task skip its unchanged jobs.

    A matrix must still run all its jobs if another task gets its data, if it is a deployment, or if it tests one.
    """
    sources = flow.all_sources_of(flow.tasks)  # every task that gives data to another
    needs_all_jobs = sources.union(tests.keys(), *tests.values())
    return [
        one if one.name in needs_all_jobs else replace(one, unchanged_jobs=unchanged_jobs.get(one.name))
        for one in tasks
    ]


# --- the edges of `DataFlow` ---


def _file_sources_of(task: Task, tasks: Mapping[str, Task], volumes: Sequence[Volume]) -> Iterator[str]:
    """Yield the upstream tasks whose artifacts or volumes `task` cannot do without."""
    names = {one.task for one in task.files}
    for volume in volumes_of(task) - {one.name for one in volumes if one.is_external}:
        names.update(_last_users_of(volume, task, tasks))
    # Leave out the tasks that this task's condition reads, since the condition can check whether they ran.
    in_condition = _tasks_read_by([one for one in _own_expressions(task) if one.kind is LateKind.WHEN])
    if task.when is not When.FAILURE:  # a failure handler does not force its sources to run
        yield from (names - in_condition) & tasks.keys()


def _last_users_of(volume: str, task: Task, tasks: Mapping[str, Task]) -> Iterator[str]:
    """Yield the tasks that last used `volume` before `task`: on each chain of its dependencies, the nearest task that
    mounts it.
    """
    seen = set(task.needs)
    waiting = list(task.needs)
    while waiting:
        before = tasks.get(waiting.pop())
        if before is not None and volume in volumes_of(before):
            yield before.name
        elif before is not None:
            new = set(before.needs) - seen
            waiting += new
            seen |= new


def _with_calls_expanded(sources: Needs, tasks: Mapping[str, Task], kind: str) -> dict[str, tuple[str, ...]]:
    """Replace each call among `sources` with the tasks in it that have data of this kind: "artifacts" or "outputs".

    For example, a task that gets the artifacts of the call `build` really gets those of the tasks within `build`. The
    call itself stays a source too if it has runtime expressions or a matrix, because those decide what runs.
    """
    callers = {name: task.called_by for name, task in tasks.items()}

    def is_producer(task: Task) -> bool:
        if task.call:
            return bool(task.late or task.matrix)
        return bool(getattr(task, kind))

    @cache
    def producers(name: str) -> list[str]:
        if tasks[name].call is None:
            return [name]
        within = (tasks[one] for one in sorted(tasks_within({name}, callers) | {name}))
        return [one.name for one in within if is_producer(one)]

    return {name: tuple(one for source in own for one in producers(source)) for name, own in sources.items()}


def _own_expressions(task: Task) -> Iterator[LateValue]:
    """Yield the runtime expressions of the task itself. Those of its steps have a location in `at`."""
    return (one for one in task.late if not one.at)


def _tasks_read_by(late: Sequence[LateValue]) -> set[str]:
    """Return the tasks whose results the runtime expressions `late` read."""
    paths = (path for one in late for path in paths_read_by(one.text))
    return {path[1] for path in paths if path[0] == NEEDS}  # `.needs.build.state` is ("needs", "build", "state")

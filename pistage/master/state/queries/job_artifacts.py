"""Chooses the matrix jobs from which a task gets an artifact.

This applies to an artifact that is restored to its original paths, where the files of several jobs could overwrite each
other. A "bundle" is the digest that identifies the files that one job stored, or "" if the job stored none.

The jobs that stored the artifact are its producers (`sources`). `own` holds the matrix values of the receiving job.
Suppose that the producers are `os=linux` and `os=macos`:

- The job `os=linux, python=3.13` gets only the files of `os=linux`. That producer is its counterpart: they agree in
  every variable that both have.
- A task without a matrix gets the files of both.
- The job `os=windows` matches neither, and gets only the files that both have stored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pistage.core import codec
from pistage.core.machine.runs.calls import POSITION_OF
from pistage.core.plans.plan import Task
from pistage.core.plans.resolved_tasks import texts_of
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.splits import SPLIT_NUMBER
from pistage.core.values.parameters import loads
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.artifact_sources import ArtifactSource, matrix_values_of
from pistage.wire import StoredFiles

# The plan of the task named ?2 in the run ?1.
_SPEC: Final = f"SELECT spec FROM task WHERE run_id = ?1 AND position = {POSITION_OF.format('?2')}"


async def merged_files(
    snapshot: Snapshot, run_id: str, task: str, sources: Sequence[ArtifactSource], artifact: str
) -> list[StoredFiles]:
    """Return the bundles of `artifact`, written as `TASK.NAME`, that the task or matrix job `task` gets.

    A producer is left out if it differs from the receiver in a variable, such as `os`. If that leaves out all
    producers, the receiver gets only the files that the most similar producers have in common.
    """
    is_from_matrix = any(one.jobs for one in sources)  # `jobs` is empty for a producer outside any matrix
    own = await matrix_values_of(snapshot, run_id, task) if is_from_matrix else {}
    identifying = await _identifying_variables(snapshot, run_id, sources, own)
    related = sources
    if identifying:
        related = [one for one in sources if not _differs(one.values, own, identifying)]
    if related:
        return _with_counterparts_last(related, artifact, own, is_of_several=len(sources) > 1)
    # `is_foreign` makes the agent restore only the files that are in all of these bundles.
    stored = [one for one in _nearest(sources, own, identifying) if one.bundle]
    if len(stored) < 2:  # a single producer does not show which of its files are common to all jobs
        return []
    return [
        StoredFiles(directory="", bundle=one.bundle, source=artifact, job=one.task, is_foreign=True) for one in stored
    ]


async def _identifying_variables(
    snapshot: Snapshot, run_id: str, sources: Sequence[ArtifactSource], own: Mapping[str, str]
) -> set[str]:
    """Return the variables of `own` in which a producer must agree with the receiver.

    A variable counts if the producers have different values for it. If they all have `os=linux`, there are two cases:

    - The pipeline file lists only `linux`. Then `os` does not count, and a job with `os=windows` gets the files too.
    - The list was computed, for example from a parameter. Then `os` counts, and that job matches no producer.
    """
    if not own:
        return set()
    producers = [one.values for one in sources]  # the matrix values of each producer
    shared = set()  # the variables that both the receiver and a producer have
    constant = set()  # the variables that have the same value in all producers
    for name in own:
        if name == SPLIT_NUMBER:  # only numbers the jobs of a task with `split`
            continue
        if any(name in values for values in producers):
            shared.add(name)
            if len({values.get(name) for values in producers}) == 1:
                constant.add(name)
    varying = shared - constant
    if all(producers[0][name] == own[name] for name in constant):
        return varying  # the constant variables cannot exclude a producer, so the query below is not needed
    computed = await _computed_variables(snapshot, run_id, sources[0])
    return varying | (constant & computed)


async def _computed_variables(snapshot: Snapshot, run_id: str, source: ArtifactSource) -> set[str]:
    """Return a producer's matrix variables whose values were computed, by a parameter, an output or `exclude`."""
    found: set[str] = set()
    # Matrices can nest: a task with `call` and a matrix may call a pipeline that has a matrix too. `source.jobs` has an
    # entry for each level above the producer.
    for matrix_task_name, _job_name, values_json in source.jobs:
        task: Task = codec.from_json(Task, await snapshot.value(_SPEC, (run_id, matrix_task_name)))
        # `late` has the runtime expressions. A "structure" is a list or mapping that is written out in the file.
        names = {one.name for one in task.late if one.kind is LateKind.MATRIX and not one.text.is_structure}
        names.update(task.matrix.computed if task.matrix else ())
        names.update(task.call.computed if task.call else ())
        computed_values = {name: value for name, value in loads(values_json).items() if name in names}
        found.update(texts_of(computed_values).keys())  # flattens mappings: `os: {cc: gcc}` gives the name `os_cc`
    return found


def _nearest(sources: Sequence[ArtifactSource], own: Mapping[str, str], names: set[str]) -> Sequence[ArtifactSource]:
    """Narrow the producers down to those most similar to the receiver, one variable at a time.

    For the receiver `os=linux, python=3.14`, only the `os=linux` producers are kept. If none of those has
    `python=3.14`, the variable `python` is ignored.
    """
    for name in sorted(names):
        agreeing = [one for one in sources if not _differs(one.values, own, {name})]
        if agreeing:
            sources = agreeing
    return sources


def _differs(values: Mapping[str, str], own: Mapping[str, str], names: set[str]) -> bool:
    """Return whether a producer's `values` differ from the receiver's in one of the variables `names`.

    Empty values are ignored, because a variable that `include` adds to some jobs is empty in the other jobs.
    """
    return any(values.get(name) and own[name] and values[name] != own[name] for name in names)


def _with_counterparts_last(
    sources: Sequence[ArtifactSource], artifact: str, own: Mapping[str, str], *, is_of_several: bool
) -> list[StoredFiles]:
    """Return the producers' bundles, with those of the receiver's counterparts last, so that their files win.

    If there are counterparts but none of them has stored files, the result is empty: the files of another job must not
    take their place. `is_of_several` is false if the artifact has only one producer, which is never a counterpart.
    """
    found = []
    for source in sources:
        is_equal = is_of_several and _is_counterpart(source, own)
        job = source.task if is_of_several else ""
        found.append(StoredFiles(directory="", bundle=source.bundle, source=artifact, job=job, is_counterpart=is_equal))
    counterparts = [one for one in found if one.is_counterpart]
    if counterparts and not any(one.bundle for one in counterparts):
        return []
    others = [one for one in found if not one.is_counterpart]
    return [one for one in (*others, *counterparts) if one.bundle]


def _is_counterpart(source: ArtifactSource, own: Mapping[str, str]) -> bool:
    """Return whether a producer and the receiver have variables in common, and agree in all of them."""
    if not own:
        return False
    values = source.values
    shared = values.keys() & own.keys()
    return bool(shared) and all(values[name] == own[name] for name in shared)

"""Chooses the matrix jobs from which a task gets an artifact.

This applies to an artifact that is restored to its original paths, where the files of several jobs could overwrite each
other. A "bundle" is the digest that identifies the files that one job stored, or "" if the job stored none.

The jobs that declare the artifact are its producers, and the task or job that gets it is the receiver. Suppose that
the producers are `os=linux` and `os=macos`:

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

#: A job's matrix values by variable, such as {"os": "linux"}.
_MatrixValues = Mapping[str, str]
# The plan of the task named ?2 in the run ?1.
_SPEC: Final = f"SELECT spec FROM task WHERE run_id = ?1 AND position = {POSITION_OF.format('?2')}"


async def merged_files(
    snapshot: Snapshot, run_id: str, task: str, sources: Sequence[ArtifactSource], artifact: str
) -> list[StoredFiles]:
    """Return the bundles of `artifact`, written as `TASK.NAME`, that the task or matrix job `task` gets.

    `sources` are the producers. One is left out if it differs from the receiver in a variable, such as `os`. If that
    leaves out all of them, the receiver gets only the files that the most similar producers have in common.
    """
    is_from_matrix = any(producer.jobs for producer in sources)  # `jobs` is empty for a producer outside any matrix
    receiver = await matrix_values_of(snapshot, run_id, task) if is_from_matrix else {}
    variables = await _variables_to_match(snapshot, run_id, sources, receiver)
    matching = _matching_producers(sources, receiver, variables)
    if not matching:
        return _common_files(_most_similar_producers(sources, receiver, variables), artifact)
    if len(sources) == 1:  # no files can collide
        bundle = sources[0].bundle
        return (
            [StoredFiles(directory="", bundle=bundle, source=artifact, job="", is_counterpart=False)] if bundle else []
        )
    return _files_with_counterparts_last(matching, receiver, artifact)


async def _variables_to_match(
    snapshot: Snapshot, run_id: str, producers: Sequence[ArtifactSource], receiver: _MatrixValues
) -> set[str]:
    """Return the receiver's variables in which a producer must agree with it.

    A variable counts if the producers have different values for it. If they all have `os=linux`, there are two cases:

    - The pipeline file lists only `linux`. Then `os` does not count, and a job with `os=windows` gets the files too.
    - The list was computed, for example from a parameter. Then `os` counts, and that job matches no producer.
    """
    if not receiver:
        return set()
    values_of_producers = [producer.values for producer in producers]
    varying = set()
    constant = set()
    for variable in receiver.keys() - {SPLIT_NUMBER}:  # that one only numbers the jobs of a task with `split`
        if not any(variable in values for values in values_of_producers):
            continue
        if len({values.get(variable) for values in values_of_producers}) == 1:
            constant.add(variable)
        else:
            varying.add(variable)
    if all(values_of_producers[0][variable] == receiver[variable] for variable in constant):
        return varying  # the constant variables cannot exclude a producer, so the query below is not needed
    computed = await _computed_variables(snapshot, run_id, producers[0])
    return varying | (constant & computed)


async def _computed_variables(snapshot: Snapshot, run_id: str, producer: ArtifactSource) -> set[str]:
    """Return a producer's matrix variables whose values were computed, by a parameter, an output or `exclude`."""
    found: set[str] = set()
    # Matrices can nest: a task with `call` and a matrix may call a pipeline that has a matrix too. `jobs` has an
    # entry for each level above the producer.
    for matrix_task_name, _job_name, values_json in producer.jobs:
        task: Task = codec.from_json(Task, await snapshot.value(_SPEC, (run_id, matrix_task_name)))
        # `late` has the runtime expressions. A "structure" is a list or mapping that is written out in the file.
        names = {one.name for one in task.late if one.kind is LateKind.MATRIX and not one.text.is_structure}
        names.update(task.matrix.computed if task.matrix else ())
        names.update(task.call.computed if task.call else ())
        computed_values = {name: value for name, value in loads(values_json).items() if name in names}
        found.update(texts_of(computed_values).keys())  # flattens mappings: `os: {cc: gcc}` gives the name `os_cc`
    return found


def _matching_producers(
    producers: Sequence[ArtifactSource], receiver: _MatrixValues, variables: set[str]
) -> Sequence[ArtifactSource]:
    """Return the producers that agree with the receiver in all `variables`."""
    if not variables:
        return producers
    return [producer for producer in producers if not _differs(producer.values, receiver, variables)]


def _differs(producer: _MatrixValues, receiver: _MatrixValues, variables: set[str]) -> bool:
    # Empty values are ignored, because a variable that `include` adds to some jobs is empty in the other jobs.
    return any(producer.get(name) and receiver[name] and producer[name] != receiver[name] for name in variables)


def _most_similar_producers(
    producers: Sequence[ArtifactSource], receiver: _MatrixValues, variables: set[str]
) -> Sequence[ArtifactSource]:
    """Narrow the producers down to those most similar to the receiver, one variable at a time.

    For the receiver `os=linux, python=3.14`, only the `os=linux` producers are kept. If none of those has
    `python=3.14`, the variable `python` is ignored.
    """
    for variable in sorted(variables):
        producers = _matching_producers(producers, receiver, {variable}) or producers
    return producers


def _common_files(producers: Sequence[ArtifactSource], artifact: str) -> list[StoredFiles]:
    """Return the producers' bundles with `is_foreign`, so that the agent restores only the files that all have."""
    with_files = [producer for producer in producers if producer.bundle]
    if len(with_files) < 2:  # a single producer does not show which of its files are common to all jobs
        return []
    return [
        StoredFiles(directory="", bundle=producer.bundle, source=artifact, job=producer.task, is_foreign=True)
        for producer in with_files
    ]


def _files_with_counterparts_last(
    producers: Sequence[ArtifactSource], receiver: _MatrixValues, artifact: str
) -> list[StoredFiles]:
    """Return the producers' bundles, with those of the receiver's counterparts last, so that their files win."""
    counterparts: list[StoredFiles] = []
    others: list[StoredFiles] = []
    for producer in producers:
        is_counterpart = _is_counterpart(producer, receiver)
        files = StoredFiles(
            directory="", bundle=producer.bundle, source=artifact, job=producer.task, is_counterpart=is_counterpart
        )
        (counterparts if is_counterpart else others).append(files)
    if counterparts and not any(files.bundle for files in counterparts):
        return []  # the counterparts have stored nothing, and the files of another job must not take their place
    return [files for files in (*others, *counterparts) if files.bundle]


def _is_counterpart(producer: ArtifactSource, receiver: _MatrixValues) -> bool:
    """Return whether a producer and the receiver have variables in common, and agree in all of them."""
    if not receiver:
        return False
    values = producer.values
    shared = values.keys() & receiver.keys()
    return bool(shared) and all(values[name] == receiver[name] for name in shared)

"""Chooses the matrix jobs from which a task gets an artifact that keeps its paths.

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

_SPEC: Final = f"SELECT spec FROM task WHERE run_id = ?1 AND position = {POSITION_OF.format('?2')}"


async def merged_files(
    snapshot: Snapshot, run_id: str, task: str, sources: Sequence[ArtifactSource], artifact: str
) -> list[StoredFiles]:
    """Return the bundles of `artifact`, written as `TASK.NAME`, that the task or matrix job `task` gets.

    A job gets nothing from a job with another value of a shared variable. If all jobs have other values, it gets only
    the files that several jobs have all stored.
    """
    own = await matrix_values_of(snapshot, run_id, task) if any(one.jobs for one in sources) else {}
    identifying = await _identifying_variables(snapshot, run_id, sources, own)
    related = sources
    if identifying:
        related = [one for one in sources if not _differs(one.values, own, identifying)]
    if related:
        return _with_counterparts_last(related, artifact, own, is_of_several=len(sources) > 1)
    stored = [one for one in _nearest(sources, own, identifying) if one.bundle]
    if len(stored) < 2:
        return []
    return [
        StoredFiles(directory="", bundle=one.bundle, source=artifact, job=one.task, is_foreign=True) for one in stored
    ]


async def _identifying_variables(
    snapshot: Snapshot, run_id: str, sources: Sequence[ArtifactSource], own: Mapping[str, str]
) -> set[str]:
    """Return the variables of `own` that tell the producers apart: all but those for which the file lists one value."""
    if not own:
        return set()
    values = [one.values for one in sources]
    names = set()
    constant = set()  # the variables that have the same value in all producers
    for name in own:
        if name != SPLIT_NUMBER and any(name in one for one in values):
            names.add(name)
            if len({one.get(name) for one in values}) == 1:
                constant.add(name)
    varying = names - constant
    if all(values[0][name] == own[name] for name in constant):
        return varying
    # The receiver differs in a constant variable. That counts only if the producers' one value was chosen for this run.
    computed = await _computed_variables(snapshot, run_id, sources[0])
    return varying | (constant & computed)


async def _computed_variables(snapshot: Snapshot, run_id: str, source: ArtifactSource) -> set[str]:
    """Return the variables of a job whose values a parameter, an output or `exclude` has chosen."""
    found: set[str] = set()
    for matrix, _, values in source.jobs:
        task: Task = codec.from_json(Task, await snapshot.value(_SPEC, (run_id, matrix)))
        names = {one.name for one in task.late if one.kind is LateKind.MATRIX and not one.text.is_structure}
        names.update(task.matrix.computed if task.matrix else ())
        names.update(task.call.computed if task.call else ())
        found.update(texts_of({name: value for name, value in loads(values).items() if name in names}))
    return found


def _nearest(sources: Sequence[ArtifactSource], own: Mapping[str, str], names: set[str]) -> Sequence[ArtifactSource]:
    """Keep the jobs that agree with `own` in each variable in which some job does, such as those of the same system."""
    for name in sorted(names):
        agreeing = [one for one in sources if not _differs(one.values, own, {name})]
        if agreeing:
            sources = agreeing
    return sources


def _differs(values: Mapping[str, str], own: Mapping[str, str], names: set[str]) -> bool:
    """Return whether two jobs have different values. A variable of `include` is empty in the jobs that lack it."""
    return any(values.get(name) and own[name] and values[name] != own[name] for name in names)


def _with_counterparts_last(
    sources: Sequence[ArtifactSource], artifact: str, own: Mapping[str, str], *, is_of_several: bool
) -> list[StoredFiles]:
    """Order the bundles so that the files of counterparts win, which agree with `own` in every shared variable.

    If they have stored nothing, the result is empty: the files of another job must not take their place.
    """
    found = []
    for source in sources:
        values = source.values if own and is_of_several else {}
        shared = values.keys() & own.keys()
        is_equal = bool(shared) and all(values[name] == own[name] for name in shared)
        job = source.task if is_of_several else ""
        found.append(StoredFiles(directory="", bundle=source.bundle, source=artifact, job=job, is_counterpart=is_equal))
    counterparts = [one for one in found if one.is_counterpart]
    if counterparts and not any(one.bundle for one in counterparts):
        return []
    others = [one for one in found if not one.is_counterpart]
    return [one for one in (*others, *counterparts) if one.bundle]

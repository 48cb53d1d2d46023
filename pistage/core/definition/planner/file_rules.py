"""Marks the artifacts that a task must store and receive, and the caches that must leave its inputs alone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from pistage.core.paths.selection import root_of
from pistage.core.plans.artifacts_and_caches import Artifact, FilesFrom
from pistage.core.plans.calls import calls_around, member_name
from pistage.core.plans.plan import Step, Task, When
from pistage.core.plans.transforms import with_steps
from pistage.value import replace


def with_file_rules(tasks: Sequence[Task]) -> tuple[Task, ...]:
    """Return the tasks with the rules for their files. A cleanup task requires no file: others may have failed."""
    by_name = {task.name: task for task in tasks}
    callers = {task.name: task.called_by for task in tasks}
    first_items = {task.called_by: task for task in reversed(tasks)}

    def required(wanted: FilesFrom) -> FilesFrom:
        declared = _declarations_of(wanted.task, wanted.artifact, by_name, first_items)
        return replace(wanted, is_required=not any(one.may_be_missing for one in declared))

    def completed(task: Task, name: str) -> Task:
        if task.variants:
            task = replace(task, variants=tuple(completed(variant, name) for variant in task.variants))
        if (task.checkout is not None or task.files) and any(step.cache for step in task.steps()):
            task = replace(task, body=with_steps(task.body, _keeping_inputs))
        if not (task.files or task.artifacts):
            return task
        if any(by_name[one].when is not When.SUCCESS for one in (name, *calls_around(name, callers))):
            return task
        return replace(task, files=tuple(map(required, task.files)), artifacts=tuple(map(_whole, task.artifacts)))

    return tuple(completed(task, task.name) for task in tasks)


def _declarations_of(
    name: str, artifact: str, by_name: Mapping[str, Task], first_items: Mapping[str | None, Task]
) -> Iterator[Artifact]:
    """Yield the declarations of a task's artifact. For a call, they are those of the member that it exports."""
    task = by_name.get(name)
    if task is None:  # lint could not load the called pipeline
        return
    if task.call is None:
        yield from (one for job in (task, *task.variants) for one in job.artifacts if one.name == artifact)
    elif task.call.has_items and name in first_items:
        yield from _declarations_of(first_items[name].name, artifact, by_name, first_items)
    elif artifact in task.call.artifacts:
        member, exported = task.call.artifacts[artifact]
        yield from _declarations_of(member_name(name, member), exported, by_name, first_items)


def _whole(artifact: Artifact) -> Artifact:
    # An artifact with one path already fails without a file. The template of a path may have any character.
    has_exact_path = any(root_of(path) == path or "{" in path for path in artifact.paths)
    return replace(artifact, needs_each_path=has_exact_path and len(artifact.paths) > 1 and not artifact.may_be_missing)


def _keeping_inputs(step: Step) -> Step:
    return step if step.cache is None else replace(step, cache=replace(step.cache, keeps_inputs=True))

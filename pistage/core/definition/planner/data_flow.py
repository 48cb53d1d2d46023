"""Which tasks of a plan get data from which: artifacts, outputs, and what is in a volume."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from pistage.core.definition.planner.graph import Needs, all_upstream_of
from pistage.core.definition.templates.late_templates import NEEDS, paths_read_by
from pistage.core.plans.late_values import LateKind, LateValue
from pistage.core.plans.plan import Plan, Task, Volume, When
from pistage.value import Frozen


class DataFlow(Frozen):
    """Among the `tasks` that the plan does not skip. Outputs have defaults for a skipped task; files have none."""

    tasks: Mapping[str, Task]
    files: Needs
    outputs: Needs
    sources: Needs  # both

    @staticmethod
    def of(plan: Plan) -> DataFlow:
        tasks = {task.name: task for task in plan.tasks if task.skip_reason is None}
        files = {name: tuple(_files_from(task, tasks, plan.volumes)) for name, task in tasks.items()}
        outputs = {name: tuple(_read_by(task.late) & tasks.keys()) for name, task in tasks.items()}
        sources = {name: (*files[name], *outputs[name]) for name in tasks}
        return DataFlow(tasks=tasks, files=files, outputs=outputs, sources=sources)

    def all_sources_of(self, names: Iterable[str]) -> frozenset[str]:
        """The tasks whose data these get, directly or indirectly."""
        return all_upstream_of(names, self.sources)


def volumes_of(task: Task) -> set[str]:
    """The names of the volumes that a task mounts."""
    return {mount.source for context in task.contexts for mount in context.mounts if mount.kind == "volume"}


def _files_from(task: Task, tasks: Mapping[str, Task], volumes: Sequence[Volume]) -> Iterator[str]:
    """The tasks whose artifacts it begins with, or whose volumes it goes on with, whenever its run reaches it."""
    names = {one.task for one in task.files}
    for volume in volumes_of(task) - {one.name for one in volumes if one.is_external}:
        names.update(_last_with(volume, task, tasks))
    asked = _read_by([one for one in task.late if one.kind is LateKind.WHEN and not one.at])  # it asks whether they ran
    yield from () if task.when is When.FAILURE else (names - asked) & tasks.keys()


def _last_with(volume: str, task: Task, tasks: Mapping[str, Task]) -> Iterator[str]:
    """The nearest tasks before this one that mount the volume."""
    seen, waiting = set(task.needs), list(task.needs)
    while waiting:
        before = tasks.get(waiting.pop())
        if before is not None and volume in volumes_of(before):
            yield before.name
        elif before is not None:
            waiting += (new := set(before.needs) - seen)
            seen |= new


def _read_by(late: Sequence[LateValue]) -> set[str]:
    return {path[1] for one in late for path in paths_read_by(one.text) if path[0] == NEEDS}

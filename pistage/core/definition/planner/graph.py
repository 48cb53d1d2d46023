"""The dependency graph of tasks: cycle detection, layers, upstream tasks, and co-located tasks ("gangs")."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import ScalarNode, shortened
from pistage.value import replace

Needs = Mapping[str, tuple[str, ...]]


def needs_of(groups: Iterable[TaskSource], report: DocumentReport, invalid: Sequence[str] = ()) -> Needs:
    """Return the dependencies of each task. Unknown names and cycles are reported and omitted."""
    return checked_needs({group.name: group.needs for group in groups}, report, "task", invalid)


def checked_needs(
    asked: Mapping[str, Sequence[ScalarNode]], report: DocumentReport, what: str, invalid: Sequence[str] = ()
) -> Needs:
    """Validate a dependency graph of tasks, and return each task's dependencies without duplicates.

    `asked` maps each task to the dependencies written in the file. An unknown dependency is reported and omitted. A
    cycle is reported too, and all dependencies are then omitted. `invalid` names the tasks that exist but could
    not be parsed. They have errors of their own, so a dependency on one is omitted without a report. `what` is the
    word that the messages use for a task.
    """
    needs: dict[str, tuple[str, ...]] = {}
    for name, nodes in asked.items():
        known = []
        for node in nodes:
            if node.text in asked:
                known.append(node.text)
            elif node.text not in invalid:
                names = _list_others(name, [*asked, *invalid])
                report.error(
                    node,
                    "unknown-need",
                    f"there is no {what} '{shortened(node.text)}'",
                    f"the other {what}s are: {names}",
                )
        needs[name] = tuple(dict.fromkeys(known))
    cycle = _find_cycle(needs)
    if not cycle:
        return needs
    dependent, dependency = cycle[:2]  # the error points at the first edge of the cycle
    at = next(node for node in asked[dependent] if node.text == dependency)
    chain = " -> ".join(shortened(name, 40) for name in cycle)
    report.error(at, "needs-cycle", f"{what}s have a circular dependency: {chain}", "remove one of the dependencies")
    return dict.fromkeys(needs, ())


def _list_others(name: str, all_names: Sequence[str]) -> str:
    """List the first few of `all_names` for a hint, without `name` itself."""
    others = [other for other in all_names[:20] if other != name]
    return ", ".join(shortened(other, 40) for other in others) or "none"


def _find_cycle(needs: Needs) -> list[str] | None:
    """Return the names in a dependency cycle, with the first repeated at the end, or None.

    The search is iterative, since graphs may be deep.
    """
    done: set[str] = set()
    for start in needs:
        path: dict[str, None] = {}  # an ordered set of the tasks from `start` to here
        # Each task is pushed twice: to enter it, and to leave it after all its dependencies have been visited.
        pending: list[tuple[str, bool]] = [(start, False)]
        while pending:
            name, is_leaving = pending.pop()
            if is_leaving:
                path.popitem()
                done.add(name)
            elif name in path:
                names = list(path)
                return [*names[names.index(name) :], name]
            elif name not in done:
                path[name] = None
                pending.append((name, True))
                pending += [(need, False) for need in reversed(needs[name])]
    return None


def layers_of(needs: Needs) -> list[list[str]]:
    """Group the tasks of a dependency graph into layers, so that each task depends only on earlier layers."""
    level: dict[str, int] = {}
    waiting = dict(needs)
    while waiting:
        ready = [name for name, wanted in waiting.items() if all(need in level for need in wanted)]
        assert ready, "circular needs must have been rejected"
        for name in ready:
            level[name] = max((level[need] + 1 for need in needs[name]), default=0)
        waiting = {name: wanted for name, wanted in waiting.items() if name not in level}
    layers: list[list[str]] = [[] for _ in set(level.values())]
    for name in needs:
        layers[level[name]].append(name)
    return layers


def upstream_of(name: str, needs: Needs) -> frozenset[str]:
    """Return the direct and indirect dependencies of `name`."""
    return all_upstream_of([name], needs)


def all_upstream_of(names: Iterable[str], needs: Needs) -> frozenset[str]:
    """Return the direct and indirect dependencies of all `names`."""
    found: set[str] = set()
    pending = [need for name in names for need in needs[name]]
    while pending:
        each = pending.pop()
        if each not in found:
            found.add(each)
            pending += needs[each]
    return frozenset(found)


def with_needs_past_skipped(tasks: Sequence[Task]) -> tuple[Task, ...]:
    """Return the tasks with each one also depending on the dependencies of the skipped tasks that it needs.

    For example, if C needs B, B needs A, and B is skipped, then C also needs A. A skipped task does not wait for its
    dependencies, so C could otherwise start before A finishes.
    """
    # The dependencies of each skipped task.
    skipped = {task.name: task.needs for task in tasks if task.skip_reason is not None}
    if not skipped:
        return tuple(tasks)
    return tuple(replace(task, needs=_needs_past_skipped(task, skipped)) for task in tasks)


def _needs_past_skipped(task: Task, skipped: Needs) -> tuple[str, ...]:
    """Return the task's dependencies, followed by the tasks that it reaches through chains of `skipped` tasks."""
    needs = dict.fromkeys(task.needs)  # an ordered set
    pending = [need for need in needs if need in skipped]  # skipped tasks whose dependencies are yet to be added
    seen = set(pending)
    while pending:
        indirect_needs = skipped[pending.pop()]
        needs |= dict.fromkeys(need for need in indirect_needs if need not in skipped)
        also_skipped = [need for need in indirect_needs if need in skipped and need not in seen]
        pending += also_skipped
        seen.update(also_skipped)
    return tuple(needs)


def colocation_groups(tasks: Sequence[Task]) -> dict[str, str]:
    """Map task names to the ids of their groups of co-located tasks.

    Tasks, or the matrix jobs of one task, that share networks or volumes must run on the same agent.
    """
    groups = _connected_tasks(tasks)
    # A task that is alone in its group still needs an id if it becomes several jobs that share a network or volume.
    with_jobs = (task for task in tasks if task.matrix is not None or task.is_template)
    with_sharing_jobs = {task.name for task in with_jobs if _networks_and_volumes_of(task)}
    together = [names for names in groups if len(names) > 1 or with_sharing_jobs.intersection(names)]
    return {name: f"g{number}" for number, names in enumerate(together, 1) for name in names}


def _connected_tasks(tasks: Sequence[Task]) -> list[list[str]]:
    """Partition the tasks' names, so that tasks that share a network or volume, even indirectly, are in one list."""
    # Union-find: each task is merged with the first task that uses the same network or volume.
    parent = {task.name: task.name for task in tasks}

    def root(name: str) -> str:
        while parent[name] != name:
            parent[name] = parent[parent[name]]
            name = parent[name]
        return name

    first_user: dict[tuple[str, str], str] = {}
    for task in tasks:
        for shared in _networks_and_volumes_of(task):
            first_root = root(first_user.setdefault(shared, task.name))
            parent[root(task.name)] = first_root
    members: dict[str, list[str]] = {}
    for task in tasks:
        members.setdefault(root(task.name), []).append(task.name)
    return list(members.values())


def _networks_and_volumes_of(task: Task) -> set[tuple[str, str]]:
    networks = {("network", joined.network) for context in task.contexts for joined in context.networks}
    mounts = (mount for container in task.containers for mount in container.mounts)
    volumes = {("volume", mount.source) for mount in mounts if mount.kind == "volume"}
    return networks | volumes

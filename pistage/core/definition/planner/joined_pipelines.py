"""Joins the root pipeline and the pipelines that it calls, each planned with its own names, into one run.

The tasks of a called pipeline are the "members" of the call. In the run, they and the pipeline's own volumes and
networks get names that include the call's name, so that two calls of one pipeline do not collide. The root pipeline has
the empty call name, and keeps its names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from pistage.core.definition.planner.call_sites import CallSite
from pistage.core.definition.planner.expansion import Expander
from pistage.core.definition.planner.gates import SkippedGates
from pistage.core.definition.planner.isolation import ActionUse, Storage
from pistage.core.definition.planner.plan_parts import PlanParts
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.templates.runtime_expressions import NEEDS, paths_read_by
from pistage.core.plans.called_tasks import private_to, renamed, with_private_storage, written_in
from pistage.core.plans.calls import member_name
from pistage.core.plans.plan import Network, Task, Volume
from pistage.core.values.nodes import shortened
from pistage.value import Mutable, field, replace


class JoinedPipelines(Mutable):
    """What the pipelines of a run declare besides their tasks, keyed by the names in the run."""

    volumes: dict[str, Volume] = field(default_factory=dict)
    networks: dict[str, Network] = field(default_factory=dict)
    paths: dict[str, NameFilter] = field(default_factory=dict)
    with_changed: set[str] = field(default_factory=set)  # the tasks that have the key `changed`
    with_approve: set[str] = field(default_factory=set)  # the tasks that have the key `approve`
    skipped_gates: SkippedGates = field(default_factory=set)
    action_uses: list[ActionUse] = field(default_factory=list)
    # For each volume and network, the chain of actions that declared it.
    declared_in: dict[Storage, tuple[str, ...]] = field(default_factory=dict)

    def add(self, site: CallSite, parts: PlanParts, expander: Expander | None = None) -> list[Task]:
        """Add the pipeline that is called at `site`, and return its tasks with their names in the run.

        `parts` is the planned pipeline. The pipelines that it calls in turn are not added. `expander` is the object
        that expanded the pipeline's actions, if there is one.
        """
        rename = partial(member_name, site.call.name)
        volumes = parts.used_volumes
        networks = parts.used_networks
        declared_in = expander.declared_in if expander else {}
        self._declare(site, "volume", self.volumes, volumes, declared_in)
        self._declare(site, "network", self.networks, networks, declared_in)
        self.paths |= {rename(name): one for name, one in parts.paths.items()}
        self.with_changed.update(map(rename, parts.with_changed))
        self.with_approve.update(map(rename, parts.with_approve))
        if expander:
            self.action_uses += (replace(use, task=rename(use.task)) for use in expander.action_uses)
            self.skipped_gates.update((rename(name), kind) for name, kind in expander.skipped_gates)
        is_root_pipeline = not site.call.name
        if is_root_pipeline:
            return list(parts.tasks)
        return [_member(site, one, volumes, networks) for one in parts.tasks]

    def _declare[S: (Volume, Network)](
        self,
        site: CallSite,
        kind: str,
        known: dict[str, S],
        added: Sequence[S],
        declared_in: Mapping[Storage, tuple[str, ...]],
    ) -> None:
        """Add a pipeline's volumes or networks to `known` by their names in the run. Only external ones may repeat."""
        for written in added:
            one = private_to(site.call.name, written)
            if (chain := declared_in.get((kind, written.name))) is not None:
                self.declared_in[kind, one.name] = chain
            if one.name in known and not (one.is_external and known[one.name].is_external):
                message = f"a called pipeline has another {kind} with the name '{shortened(one.name, 40)}'"
                site.definition.report.error(site.definition.node, "repeated-name", message, f"rename the {kind}")
            known.setdefault(one.name, one)


def _member(site: CallSite, task: Task, volumes: Sequence[Volume], networks: Sequence[Network]) -> Task:
    """Convert a task of a called pipeline into a task of the run, which inherits the call's dependencies and files."""
    call = site.call
    task = renamed(task, partial(member_name, call.name), partial(written_in, call.name))
    can_receive_files = not task.only_publishes and bool(task.contexts)  # a context is a container
    files = call.files if can_receive_files else ()
    return replace(
        with_private_storage(task, call.name, volumes, networks),
        variants=tuple(_member(site, one, volumes, networks) for one in task.variants),
        needs=call.needs_of_member(task.needs),
        files=(*files, *task.files),
        skip_reason=site.skip_reason or task.skip_reason,
        called_by=call.name,
        is_template=call.is_template,
    )


def with_sources_needed(task: Task) -> Task:
    """Make a called task also need the tasks of its callers whose outputs or artifacts it receives."""
    if task.called_by is None:
        return task
    runtime_expressions = [expression for job in (task, *task.variants) for expression in job.late]
    paths = [path for expression in runtime_expressions for path in paths_read_by(expression.text)]
    # The expression `.needs.build.outputs.version` has the path ("needs", "build", "outputs", "version").
    output_sources = [path[1] for path in paths if path[0] == NEEDS]
    artifact_sources = [received.task for received in task.files]
    return replace(task, needs=tuple(dict.fromkeys((*task.needs, *output_sources, *artifact_sources))))

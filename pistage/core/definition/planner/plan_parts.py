"""The planner's intermediate result, from which the final plan is assembled.

It is the same for both file formats, YAML tasks and pipeline JSON.
"""

from __future__ import annotations

from collections.abc import Mapping

from pistage.core.definition.planner.graph import Needs
from pistage.core.definition.planner.isolation import ActionUse
from pistage.core.definition.readers.schedules import Schedules
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.plans.captions import Caption
from pistage.core.plans.plan import Concurrency, Network, Task, Volume
from pistage.core.values.nodes import ScalarNode
from pistage.value import Frozen, field


class PlanParts(Frozen):
    """The planned tasks of a pipeline file, with their shared networks, volumes and run settings."""

    tasks: tuple[Task, ...]
    needs: Needs
    networks: Mapping[str, Network]
    volumes: Mapping[str, Volume]
    concurrency: Concurrency | None
    parameters: Mapping[str, str] = field(default_factory=dict)
    caption: Caption | None = None
    schedules: Schedules = field(default_factory=dict)
    start_node: ScalarNode | None = None
    images_missing: tuple[str, ...] = ()
    with_changed: frozenset[str] = frozenset()  # the tasks that have `changed`
    with_approve: frozenset[str] = frozenset()  # the tasks that have `approve`, even if a `todo` replaces them
    paths: Mapping[str, NameFilter] = field(default_factory=dict)  # keyed by task name or WHOLE_FILE
    action_uses: tuple[ActionUse, ...] = ()

    @property
    def used_networks(self) -> tuple[Network, ...]:
        """Return the declared networks and the undeclared networks that a step joins."""
        contexts = [context for task in self.tasks for context in task.contexts]
        used = [joined.network for context in contexts for joined in context.networks]
        implicit = {name: Network(name=name) for name in used if name not in self.networks}
        return (*self.networks.values(), *implicit.values())

    @property
    def used_volumes(self) -> tuple[Volume, ...]:
        """Return the declared volumes and the undeclared volumes that a container mounts."""
        containers = [container for task in self.tasks for container in task.containers]
        mounts = [mount for container in containers for mount in container.mounts]
        used = [mount.source for mount in mounts if mount.kind == "volume"]
        implicit = {name: Volume(name=name) for name in used if name not in self.volumes}
        return (*self.volumes.values(), *implicit.values())

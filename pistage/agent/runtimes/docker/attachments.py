"""The networks, volumes and bind mounts that are attached to the containers of one attempt."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.agent.runtimes.common.containers import SERVICE_WORKSPACE, workspace_target
from pistage.agent.runtimes.common.volumes import (
    MissingVolumeError,
    declared_name,
    physical_volume,
    volume_names,
)
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.networks_and_volumes import TOOLS_VOLUME
from pistage.agent.runtimes.docker.pulled_images import IMAGES_LABEL
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.core.plans.plan import Context, Service, mounted_volumes
from pistage.wire import Assign


class AttemptAttachments:
    """Creates an attempt's networks and volumes, and translates the plan's names for them into the engine's.

    `name` is the name of both the attempt's own network and its own volume. `labels` identify the attempt.
    """

    def __init__(self, resources: DockerResources, assign: Assign, name: str, labels: Mapping[str, str]) -> None:
        self._resources = resources
        self._assign = assign
        self._name = name
        self._labels = labels
        self._run_labels = {key: labels[key] for key in ("pistage.cluster", "pistage.agent", "pistage.run")}
        #: The labels of networks and volumes that end with the attempt.
        self.own_labels = self._run_labels | {"pistage.attempt": assign.attempt_id}

    async def create(self) -> None:
        """Create the networks and volumes that the task uses, unless they exist."""
        contexts = self._assign.task.contexts
        networks = {attachment.network for context in contexts for attachment in context.networks}
        # `used_volumes` hold the files of earlier tasks, so they are only checked and never created again.
        volumes = mounted_volumes(self._assign.task.containers) - set(self._assign.used_volumes or ())
        await self.check_volumes()
        for index, network in self._assign.numbered_networks:
            name = policy.physical_network(network, self._assign.run_id, index)
            if network.name not in networks:
                continue
            if not network.is_external:
                await self._resources.objects.make_network(name, network.driver, self._run_labels)
            elif policy.may_be_id(name):  # the engine could take a name such as "ab12" for the id of another network
                policy.refuse_unless_name(name, await self._resources.objects.network_names())
        for index, volume in self._assign.numbered_volumes:
            name = physical_volume(volume, self._assign.run_id, index)
            if volume.name in volumes and not volume.is_external:
                await self._resources.objects.make_volume(name, volume.driver, self._run_labels)
        if self._assign.task.services:
            await self._resources.objects.make_network(self._name, "bridge", self.own_labels)
        if self._has_volume:
            labels = self.own_labels | {IMAGES_LABEL: self._labels[IMAGES_LABEL]}
            await self._resources.objects.make_volume(self._name, "local", labels)

    async def check_volumes(self) -> None:
        """Raise `MissingVolumeError` if a volume of earlier tasks is gone. The engine would silently create it."""
        for volume in self._assign.used_volumes or ():
            if await self._resources.engine.volume(volume_names(self._assign)[volume]) is None:
                raise MissingVolumeError(volume)

    async def remove(self) -> None:
        """Remove the attempt's own network and volumes. Those of the run remain for its other tasks."""
        if self._assign.task.services or self._assign.task.has_tools or self._has_volume:
            await self._resources.objects.release({"attempt": self._assign.attempt_id})

    def tools_volume(self, context: Context) -> str:
        """Return the name of the volume on which the agent may mount a container's tools."""
        return f"{self._name}{TOOLS_VOLUME}{context.id}"

    def networks_of(self, context: Context) -> list[tuple[str, Sequence[str]]]:
        """Return the networks that a step container joins, each with the container's aliases."""
        names = {
            network.name: policy.physical_network(network, self._assign.run_id, index)
            for index, network in self._assign.numbered_networks
        }
        joined: list[tuple[str, Sequence[str]]] = [
            (declared_name(names, attachment.network, "network"), attachment.aliases) for attachment in context.networks
        ]
        if self._assign.task.services:
            joined.append((self._name, ()))
        return joined

    def mounts_of(self, context: Context | Service) -> tuple[list[policy.VolumeMount], tuple[str, ...]]:
        """Return the mounts for a step or service container, and the approved bind mount paths.

        The source of each mount is the volume name or host path that the container engine must use. The second result
        lists the host paths that passed the agent's checks for bind mounts.
        """
        names = volume_names(self._assign)
        mounts = []
        vetted = []
        for mount in context.mounts:
            if mount.kind == "bind":
                # `pin` checks that the host path is allowed, and returns a path to it that the task cannot swap for a
                # symbolic link after the check.
                pin = self._resources.binds.pin
                source = pin(self._assign.attempt_id, mount.source, is_read_only=mount.is_read_only)
                vetted.append(source)
            else:
                source = declared_name(names, mount.source, "volume")
            mounts.append(
                policy.VolumeMount(
                    source=source, target=mount.target, is_read_only=mount.is_read_only, is_bind=mount.kind == "bind"
                )
            )
        if at := workspace_target(self._assign.task, context):
            mounts.append(policy.VolumeMount(source=self._name, target=at, is_read_only=at == SERVICE_WORKSPACE))
        return mounts, tuple(vetted)

    @property
    def _has_volume(self) -> bool:
        """Return whether the attempt needs its own Docker volume, which serves two purposes.

        First, the volume holds the workspace that the task's containers share. Second, a label on the volume lists the
        task's images. That label stops other agents from removing the images between the removal of one container and
        the creation of the next.
        """
        return self._assign.task.shares_workspace or len(self._assign.task.contexts) > 1

"""Creates the containers of one attempt on a Docker or Podman engine, each at most once.

A container's name is built from the attempt's id and the container's id in the plan. If the agent restarts and creates
the container again, the engine therefore reports that the name is in use. A container that has already been started is
then left alone, and the methods return None instead of its id. One that never ran is replaced.

`vetted_binds` lists the host paths that passed the agent's checks for bind mounts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from pistage import platforms
from pistage.agent.gpus import GpuPool
from pistage.agent.runtimes.common import programs
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    FetchLogin,
    Provisions,
)
from pistage.agent.runtimes.common.devices import AttemptGpus
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.volumes import check_workspace_mount
from pistage.agent.runtimes.docker import policy
from pistage.agent.runtimes.docker.attachments import AttemptAttachments
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.image_configuration import ConfiguredImages
from pistage.agent.runtimes.docker.private_engine import DockerEngineContainer
from pistage.agent.runtimes.docker.pulled_images import IMAGES_LABEL
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.core.plans.plan import Context, RegistryAuth, Service
from pistage.core.plans.registries import digest_in
from pistage.value import replace
from pistage.wire import Assign


class ContainerFactory:
    """The base class of `DockerExecutor`, which turns a `ContainerSpec` into a container on the agent's engine."""

    def __init__(
        self, resources: DockerResources, assign: Assign, notebook: AttemptNotes, pool: GpuPool, fetch_login: FetchLogin
    ) -> None:
        self._resources = resources
        self._engine = resources.engine
        self.provisions = Provisions()
        self._assign = assign
        self._task = assign.task
        self._notes = notebook
        self._fetch_login = fetch_login
        self._prefix = f"pistage-{assign.attempt_id}"
        self._labels = {
            "pistage.cluster": assign.cluster_id,
            "pistage.agent": resources.agent_id,
            "pistage.run": assign.run_id,
            "pistage.task": assign.task.name,
            "pistage.attempt": assign.attempt_id,
            "pistage.fence": str(assign.fence),
            IMAGES_LABEL: " ".join(assign.task.images),
        }
        tags = AttemptTags(resources.tags, assign, notebook, fetch_login)
        self._images = ConfiguredImages(resources, assign, fetch_login, tags, self._labels)
        self.pulls = self._images.pulls
        self._attachments = AttemptAttachments(resources, assign, self._prefix, self._labels)
        self._gpus = AttemptGpus(pool, assign.attempt_id, notebook)
        self._created: set[str] = set()  # the names of the containers that `close` must remove
        # The container of the task's private container engine, if it has one. The subclass sets it.
        self._private_engine: DockerEngineContainer | None = None

    def _name_of(self, container_id: str) -> str:
        """Return the engine's name for the container that has this id within the attempt."""
        return f"{self._prefix}-{container_id}"

    async def _image_of(self, container: Context | Service) -> dict[str, Any]:
        """Return the engine's description of a container's image, pulling the image if necessary."""
        return await self._images.ensure(container.image, container.auth)

    async def _create(
        self, name: str, spec: policy.ContainerSpec, auth: RegistryAuth | None, vetted_binds: Sequence[str]
    ) -> str | None:
        """Create a container that `close` will remove. Return its id, or None if it had already been started."""
        if not platforms.IS_LINUX:  # the engine runs in a virtual machine, which may not see every host path
            for source in vetted_binds:
                create = partial(self._create_from_pinned_image, auth=auth, vetted_binds=(source,))
                await self._resources.shared_paths.require(source, spec.image, create)
        self._created.add(name)
        return await self._create_from_pinned_image(name, spec, auth, vetted_binds)

    async def _create_from_pinned_image(
        self, name: str, spec: policy.ContainerSpec, auth: RegistryAuth | None, vetted_binds: Sequence[str]
    ) -> str | None:
        """Create a container from the exact image version that the attempt chose for `spec.image`.

        The caller is responsible for removing the container.
        """
        image = await self._images.ensure(spec.image, auth)
        pin = self._images.reference_of(spec.image)
        # `pin` is either a name with a digest or a bare image id. Instead of an id, try the image's tag first, because
        # it is more useful in `docker ps`. If the tag has meanwhile moved to another image, start over with `pin`.
        if not digest_in(pin):
            container = await self._create_from(spec.image, name, spec, auth, vetted_binds)
            created = await self._engine.inspect(container) if container else None
            has_tag_moved = created and created.get("Image") not in {None, image["Id"]}
            if not has_tag_moved:
                return container
            await self._engine.remove(name)
        return await self._create_from(pin, name, spec, auth, vetted_binds)

    async def _create_from(
        self,
        reference: str,
        name: str,
        spec: policy.ContainerSpec,
        auth: RegistryAuth | None,
        vetted_binds: Sequence[str],
    ) -> str | None:
        """Create a container from the image `reference`, connect it to its networks and give it the CA bundle."""
        image = spec.image
        spec = replace(
            spec,
            image=reference,
            env=self._gpus.container_environment(spec.env, spec.gpus),
            labels=self._labels | dict(spec.labels),
            resources=self._resources.limits_of(spec.resources),
            log_driver=self._resources.log_driver,
            # Podman removes a running container gracefully, which is slow and looks like the command's own exit.
            stop_timeout_s=0 if self._resources.is_podman else None,
        )
        body = spec.render()
        policy.refuse_unless_allowed(body, vetted_binds=vetted_binds)
        for is_last_try in (False, True):
            try:
                container = await retry_during_shortage(partial(self._send_creation, name, body))
                break
            except EngineError:
                # The name may be in use, or the image may be gone. Engines report these errors in different ways, so
                # handle both causes and try once more.
                if await self._was_started(name):
                    return None
                if is_last_try:
                    raise
                await self._engine.remove(name)  # a container that never ran may be incomplete
                self._images.forget(image)
                await self._images.ensure(image, auth)
                body = replace(spec, image=self._images.reference_of(image)).render()
        for network, aliases in spec.networks[1:]:
            # Engines before API 1.44 accept one network at creation; join the others before the start.
            await self._resources.objects.join(network, container, aliases)
        if self.provisions.ca_bundle:
            await self._engine.unpack(container, programs.archive_of_bundle(self.provisions.ca_bundle))
        return container

    async def _send_creation(self, name: str, body: Mapping[str, Any]) -> str:
        # No container uses the volumes while an image is pulled, so they may have been removed since their creation.
        await self._attachments.check_volumes()
        check_workspace_mount(self._notes)  # raises if the workspace or the tools were unmounted, as by a reboot
        if self._private_engine is not None:
            # Make the private engine privileged, and let the containers that use it join its network.
            body = self._private_engine.with_rights(name, body)
        # Finish the call even if this task is cancelled, so that the container can be removed.
        return await self._resources.complete_call(self._engine.create(name, body))

    async def _was_started(self, name: str) -> bool:
        inspected = await self._engine.inspect(name)
        return inspected is not None and inspected["State"]["Status"] != "created"

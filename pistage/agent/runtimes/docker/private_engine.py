"""The private engine in the docker runtime: its container, its volumes, and the only exceptions from `policy`.

A private engine is a Docker daemon that one attempt gets for itself (Docker-in-Docker). It runs in a privileged
container of the agent's own engine. Containers that may use it mount the volume with its socket and share its network.

The module `policy` checks every container request against an allowlist, which forbids both privileged mode and joining
another container's network. `with_rights` adds these after that check.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from pistage.agent.runtimes.common.contract import AttemptNotes, FollowService, Sink, StepCommand
from pistage.agent.runtimes.common.private_engine import DATA, ENGINE, SHARED, as_service, reaches_engine
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.policy import VolumeMount
from pistage.agent.runtimes.docker.resources import DockerResources
from pistage.agent.runtimes.docker.shared_container import SharedContainer
from pistage.agent.runtimes.docker.supervised_service import ExecService
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Context
from pistage.value import replace
from pistage.wire import Assign

#: Docker 20.10 requests every capability for a privileged container, which fails on a machine that lacks one. Nested
#: machines often lack CAP_SYS_RESOURCE.
_LACKS_CAPABILITY: Final = "unable to apply caps"
_ALMOST_PRIVILEGED: Final = {
    "CapAdd": ["ALL"],
    "CapDrop": ["SYS_RESOURCE"],
    "SecurityOpt": ["seccomp=unconfined", "apparmor=unconfined", "label=disable"],
    "DeviceCgroupRules": ["a *:* rwm"],
    "MaskedPaths": [],
    "ReadonlyPaths": [],
}


def socket_mounts(assign: Assign, context: Context, attempt_id: str | None) -> list[VolumeMount]:
    """Return the mount that gives the container `context` a private engine's socket, or [] if it may not use one.

    `attempt_id` is the attempt that owns the engine, or None if there is no engine.
    """
    mount = VolumeMount(source=f"pistage-{attempt_id}-{ENGINE}", target=SHARED, is_read_only=True)
    return [mount] if attempt_id and reaches_engine(assign.task, context) else []


class DockerEngineContainer:
    """The `EngineContainer` of the docker runtime. `prefix` starts the names of the attempt's containers.

    `shared` creates the engine's container on first use, and runs commands in it. It is unrelated to `SHARED`, which is
    the path at which containers mount the volume with the engine's socket.
    """

    def __init__(
        self,
        resources: DockerResources,
        assign: Assign,
        notebook: AttemptNotes,
        images: AttemptImages[dict[str, Any]],
        *,
        prefix: str,
        shared: SharedContainer,
    ) -> None:
        self._resources = resources
        self._assign = assign
        self._notes = notebook
        self._images = images
        self._prefix = prefix
        self._shared = shared
        self.context = next(one for one in assign.task.contexts if one.id == ENGINE)
        self.name = f"{prefix}-{ENGINE}"
        self._data = f"{prefix}-data"
        self._service: ExecService | None = None
        resources.layers.resume(assign, notebook)  # after an agent restart, reserves the attempt's layer cache again

    async def create_volumes(self, labels: Mapping[str, str]) -> None:
        """Create the engine's two volumes: one for its socket, and one for its data.

        Both get the attempt's `labels` and end with the attempt, unless the data volume is a lasting layer cache.
        """
        objects = self._resources.objects
        await objects.make_volume(self.name, "local", labels)
        data_labels = labels
        if layer_cache := await self._resources.layers.acquire(self._assign, self._notes):
            self._data = self._resources.layer_volume(layer_cache)
            data_labels = {"pistage.layers": self._resources.agent_id}
        await objects.make_volume(self._data, "local", data_labels)

    def mounts_of(self, context: Context) -> list[VolumeMount]:
        """Return the engine's volumes that the container `context` mounts."""
        if context.id == ENGINE:
            return [VolumeMount(source=self.name, target=SHARED), VolumeMount(source=self._data, target=DATA)]
        return socket_mounts(self._assign, context, self._assign.attempt_id)

    def with_rights(self, name: str, body: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the creation request `body` for the container `name`, with the rights that `policy` does not allow.

        The engine's own container becomes privileged. A container that may use the engine joins the engine's network.
        """
        task = self._assign.task
        host = body["HostConfig"]
        if name == self.name:
            rights = {"Privileged": True} if self._resources.has_all_capabilities else _ALMOST_PRIVILEGED
            return {**body, "Hostname": ENGINE_HOST, "HostConfig": host | rights}
        if any(name == f"{self._prefix}-{one.id}" and reaches_engine(task, one) for one in task.contexts):
            return {**body, "HostConfig": host | {"NetworkMode": f"container:{self.name}"}}
        return body

    async def start(self, command: StepCommand, follow: FollowService) -> None:
        with translated_errors():
            image = await self._images.ensure(self.context.image, None)
            command = replace(command, command=(*(command.command or ()), *self._resources.registry_flags))
            try:
                await self._shared.opened()
            except EngineError as error:
                if _LACKS_CAPABILITY not in error.message:
                    raise
                # Remove the container, so that starting the service creates it again with `_ALMOST_PRIVILEGED`.
                self._resources.has_all_capabilities = False
                await self._resources.engine.remove(self.name)
            self._service = ExecService(as_service(self.context), self.name, self._shared, image, self._notes)
            await self._service.start(command, follow)

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run the command `words` in the engine's container, write its output to `said`, and return its exit code.

        `key` identifies the command, and must be unique.
        """
        if self._service is None:  # the container could not be created
            return 1
        with translated_errors():
            return await self._service.check(key, words, said)

    async def complaint(self) -> str | None:
        """Return a message with the end of the engine's log if the engine has exited with an error, or None."""
        return None if self._service is None else await self._service.complaint()

"""The private engine in the oci runtime: its privileged container, and the directories that it shares with steps.

The private engine is a `dockerd` that one attempt gets for its steps with `build` or `docker: true`. It runs like a
service, in the container named `ENGINE`, with two mounts:

- `SHARED` holds the engine's socket. The containers of those steps mount it too, read-only.
- `DATA` holds the engine's images and layers. It is a layer cache of the agent, or else a scratch directory.

A parameter `wish` holds the options that are requested for a step's container, such as its mounts.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes
from pistage.agent.runtimes.common.private_engine import DATA, ENGINE, SHARED, as_service
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.oci.best_effort import possible_resources
from pistage.agent.runtimes.oci.container import JoinedNetworks, OciContainer
from pistage.agent.runtimes.oci.containers import AttemptContainers
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, container_creation_error, make_directory
from pistage.agent.runtimes.oci.mounts import mounts_of
from pistage.agent.runtimes.oci.services import OciService
from pistage.agent.runtimes.oci.specification import DirectoryMount, OciContainerOptions
from pistage.agent.runtimes.supervisor.requests import file_orders
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Context
from pistage.value import replace
from pistage.wire import Assign

#: A wrapper for the engine's runc, which empties `cgroupsPath` in the config.json of the bundle that `--bundle` names.
#: An ordinary user may be unable to create cgroups, which runc tolerates only for a container without `cgroupsPath`.
#: `dockerd --rootless` omits that field too, but needs RootlessKit, which the image lacks.
_ROOTLESS_RUNC: Final = b"""#!/bin/sh
for word; do
  [ "$previous" != --bundle ] || sed -i 's/"cgroupsPath":"[^"]*"/"cgroupsPath":""/' "$word/config.json"
  previous=$word
done
exec /usr/local/bin/runc "$@"
"""


class OciEngine(OciService):
    """The `EngineContainer` of the oci runtime. `networks` are those that the task's steps join."""

    def __init__(
        self,
        context: Context,
        networks: JoinedNetworks,
        containers: AttemptContainers,
        images: AttemptImages[StoredImage],
        notebook: AttemptNotes,
        *,
        machine: OciMachine,
        assign: Assign,
    ) -> None:
        super().__init__(as_service(context), ENGINE, containers, images, notebook, machine=machine, assign=assign)
        self._context = context
        self._networks = [*networks, (containers.network, (ENGINE_HOST,))]
        self._scratch = machine.attempts / assign.attempt_id / f"{ENGINE}-files"

    async def start_client(self, container: OciContainer, image: StoredImage, wish: OciContainerOptions) -> None:
        """Start a step container that has the engine's socket and shares the engine's network namespace."""
        wish = with_socket(wish, self._machine, self._assign.attempt_id)
        await container.start(image, wish, self._networks, network_of=self._containers.named(ENGINE))

    async def launch(self, words: Sequence[str]) -> None:
        """Start the engine's container, and its main command `words`, unless they have already been started."""
        container = await self._containers.opened(ENGINE, self._make)
        # Write the runc wrapper into the container before its first command. `is_used` is true from that command on.
        if self._machine.privileges.is_rootless and not self._containers.is_used(ENGINE):
            await container.carry_out(*file_orders("/usr/local/sbin/runc", _ROOTLESS_RUNC, 0o755))
        await super().launch(words)

    async def _make(self, container: OciContainer) -> None:
        image = await self._images.ensure(self._context.image, None)
        cache_name = await self._machine.layer_caches.acquire(self._assign, self._notes)  # "" if the attempt gets none
        data = (self._machine.layers / cache_name) if cache_name else (self._scratch / "data")
        own = [_mount(self._scratch / "shared", SHARED), _mount(data, DATA)]
        resources = possible_resources(self._context.resources, self._machine)
        with mounts_of(self._machine, self._assign, self._context) as mounts:
            options = OciContainerOptions(mounts=[*mounts, *own], resources=resources)
            await container.start(image, options, self._networks, is_privileged=True)


def with_socket(wish: OciContainerOptions, machine: OciMachine, attempt_id: str) -> OciContainerOptions:
    """Give a container the socket of the engine of `attempt_id`."""
    shared = _mount(machine.attempts / attempt_id / f"{ENGINE}-files" / "shared", SHARED)
    return replace(wish, mounts=[*wish.mounts, replace(shared, is_read_only=True)])


def _mount(directory: Path, target: str) -> DirectoryMount:
    try:
        return DirectoryMount(source=make_directory(directory), target=target)
    except OSError as error:
        raise container_creation_error(error) from None

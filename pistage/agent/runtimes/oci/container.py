"""Creates, starts and removes an OCI container and its bundle, the directory with its configuration and files.

The container's first process is the step supervisor, a small helper program that starts all commands for the agent.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.private_engine import ENGINE
from pistage.agent.runtimes.common.volumes import SEEDED
from pistage.agent.runtimes.oci import runc
from pistage.agent.runtimes.oci.command import OciSupervisor
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, container_creation_error, make_directory
from pistage.agent.runtimes.oci.specification import (
    HOME,
    DirectoryMount,
    OciContainerOptions,
    specification_of,
    with_privileges,
)
from pistage.agent.runtimes.oci.supervisor_connection import listen
from pistage.agent.runtimes.oci.tools import ToolError
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.users import is_root
from pistage.file_status import exists
from pistage.value import replace

#: The networks that a container joins, as pairs of a network name and the container's aliases in it.
JoinedNetworks = Sequence[tuple[str, Sequence[str]]]
_STOP_TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.05


class OciContainer(OciSupervisor):
    """Starts, stops and connects to one container of an attempt.

    Creating this object does not create the container. The container may not exist yet, or may have been started before
    the agent restarted. `setup` returns the orders to send to the supervisor after each start, by default none.
    """

    def __init__(
        self, machine: OciMachine, attempt_id: str, name: str, setup: Callable[[], list[bytes]] = list
    ) -> None:
        super().__init__(machine, machine.attempts / attempt_id / name)
        self._setup = setup
        self._attempt_id = attempt_id
        self._child: int | None = None  # pid of runc, if this agent process started it
        self._stop_lock = asyncio.Lock()
        self.name = name
        self.id = f"{attempt_id}-{name}"

    async def start(
        self,
        image: StoredImage,
        wish: OciContainerOptions,
        networks: JoinedNetworks | None,
        *,
        network_of: OciContainer | None = None,
        is_privileged: bool = False,
    ) -> None:
        """Create and start the container, replacing any leftovers, and wait until its supervisor responds.

        If `networks` is None, the container has no network at all. With `network_of`, it shares that container's
        network namespace and host name. Only a private engine may be privileged.
        """
        if exists(self.bundle):
            await self.remove()
        await self._seed_volumes(image, wish.mounts)
        network_owner = (network_of or self).id
        hostname = hashlib.sha256(network_owner.encode()).hexdigest()[:12]
        wish = replace(wish, env=image.configuration.env)
        if networks is not None:
            attach = self._machine.networks.attach
            endpoint = await attach(network_owner, attempt_id=self._attempt_id, hostname=hostname, networks=networks)
            wish = replace(wish, endpoint=endpoint)
        specification = specification_of(wish, self._machine.host, name=self.id, hostname=hostname)
        try:
            if is_privileged:
                specification = with_privileges(specification, self._machine.privileges.read_bounding_set())
            self._write_bundle(wish, json.dumps(specification))
            _add_standard_files(self.bundle / "upper", image, wish.endpoint.files if wish.endpoint else ())
            with listen(self.bundle) as listener:
                self._child = self._machine.runc.run(self.id, self.bundle, image, wish.mounts, listener.fileno())
        except OSError as error:
            raise container_creation_error(error) from None
        if not await self.answers():
            await self.stop()
            raise runc.failed_start(self.bundle)
        orders = self._setup()
        if orders:
            await self.carry_out(*orders)

    async def _seed_volumes(self, image: StoredImage, mounts: Sequence[DirectoryMount]) -> None:
        """Fill each empty volume with the files that the image has at the volume's mount point, as Docker does.

        A helper container makes the copy, so that symbolic links resolve within the image and not on the host.
        """
        volumes = [one for one in mounts if one.is_volume and _may_have(image, one.target)]
        if not volumes:
            return
        helper_mounts = [DirectoryMount(source=one.source, target=f"{SEEDED}/{at}") for at, one in enumerate(volumes)]
        helper = OciContainer(self._machine, self._attempt_id, f"{self.name}-seed")
        await helper.start(image, OciContainerOptions(mounts=helper_mounts), None)
        async with helper.linked() as link:
            paths: list[str] = []  # for each volume: the directory in the image, then the helper's mount of the volume
            for volume, helper_mount in zip(volumes, helper_mounts, strict=True):
                paths += [volume.target, helper_mount.target]
            await link.turn_into("seed", *paths)  # the supervisor's `seed` command prints "done" or an error
            message = b""
            while more := await link.read():
                message += more
        await helper.remove()
        if message != b"done":
            raise ExecutionError(FailureClass.LOST, message.decode(errors="replace") or "a volume could not be filled")

    def _write_bundle(self, options: OciContainerOptions, specification: str) -> None:
        for name in ("root", "upper", "work"):
            make_directory(self.bundle / name)
        program = make_directory(self.home, 0o1777) / os.path.basename(supervisor.PATH)  # noqa: PTH119 - a plain string
        program.write_bytes(supervisor.of_this_machine().read_bytes())
        program.chmod(0o755)
        # The specification expects a mount point `binds/N` for each mount that has an open file descriptor.
        descriptors = (one.descriptor for one in options.mounts if one.descriptor is not None)
        for number, descriptor in enumerate(descriptors):
            target = make_directory(self.bundle / "binds") / str(number)
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                target.mkdir()
            else:
                target.touch()
        (self.bundle / "config.json").write_text(specification, encoding="ascii")

    def become(self, user: str) -> bytes:
        """Return the step supervisor request that switches to `user`, a user in the container's image.

        Subsequent requests on the same connection then run as that user. Raise `ExecutionError` (`refused`) for a
        non-root user if this agent's containers can only run as root.
        """
        privileges = self._machine.privileges
        if not privileges.has_only_root:
            return order(SupervisorOrder.USER, user or "0")
        if not is_root(user):
            reason = f"this agent cannot run as the user {user}: {'; '.join(privileges.lacks)}"
            reason += "; with oci_best_effort (PISTAGE_OCI_BEST_EFFORT=true), root replaces the user of an image"
            raise ExecutionError(FailureClass.REFUSED, reason)
        return b""  # no request is needed, because the supervisor already runs as root

    async def stop(self) -> None:
        """Kill all the container's processes and wait until they are gone, leaving its files in place.

        Raise `ExecutionError` if they cannot be killed.
        """
        message = "it did not exit in time"
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_S), self._stop_lock:
                if self.name == ENGINE and self._machine.host.groups is not None:
                    # A private Docker engine may have paused containers, and cgroup v1 cannot kill a frozen process.
                    self._machine.host.groups.thaw(self.id)
                if self._child is not None:
                    await runc.end_child(self._child)
                    self._child = None
                while self._machine.runc.knows(self.id) or self.is_there:
                    try:
                        await self._machine.runc.delete(self.id, is_running=self.is_there)
                    except ToolError as error:  # the container's own runc may be deleting it concurrently
                        message = str(error)
                    await asyncio.sleep(_RETRY_S)
        except OSError as error:
            reason = f"container {self.id} could not be stopped: {error.strerror or message}"
            raise ExecutionError(FailureClass.LOST, reason) from None
        self._machine.networks.detach(self.id)

    async def remove(self) -> None:
        """Stop the container and remove its files. Raise `ExecutionError` on failure."""
        await self.stop()
        await self._machine.remove(self.bundle)


def _may_have(image: StoredImage, path: str) -> bool:
    """Return whether any layer of the image may contain the absolute `path`."""
    return any(_layer_may_have(image.directory / layer, path) for layer in image.layers)


def _layer_may_have(layer: Path, path: str) -> bool:
    """Return False only if the unpacked layer certainly lacks `path`."""
    place = layer
    for part in PurePosixPath(os.path.normpath(path)).parts[1:]:  # without the leading "/"
        if not os.access(place, os.X_OK):
            return True  # the agent cannot look into this directory
        place = place / part
        try:
            is_link = stat.S_ISLNK(place.lstat().st_mode)
        except FileNotFoundError, NotADirectoryError:
            return False
        if is_link:
            return True  # the link can only be resolved inside the container
    return True


def _add_standard_files(upper: Path, image: StoredImage, files_of_etc: Iterable[str]) -> None:
    """Create the files that Docker adds to every container, in the writable overlay directory `upper`.

    These include mount points such as /proc, which must not be symlinks. They also include /.dockerenv and /etc/mtab,
    which some programs expect.
    """
    for point in ("/proc", "/sys", "/dev", HOME):
        make_directory(upper / point.lstrip("/"))
    (upper / ".dockerenv").touch()
    # An /etc in `upper` would hide the owner and mode of the image's /etc. Whatever the agent creates belongs to the
    # container's root. So create /etc only if the image has none, or if the image's /etc belongs to root as well.
    places = (image.directory / layer / "etc" for layer in image.layers)
    etc = next((place.lstat() for place in places if os.path.lexists(place)), None)
    container_root = (os.geteuid(), os.getegid())
    if etc is None or (stat.S_ISDIR(etc.st_mode) and (etc.st_uid, etc.st_gid) == container_root):
        (make_directory(upper / "etc") / "mtab").symlink_to("/proc/mounts")
        for file in files_of_etc:
            (upper / file.lstrip("/")).touch()
        if etc is not None:
            (upper / "etc").chmod(stat.S_IMODE(etc.st_mode))

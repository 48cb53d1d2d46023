"""A container: its bundle, its start and its removal. The supervisor is its first process, and starts all commands."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import stat
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.oci import runc
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine, make_directory, no_room
from pistage.agent.runtimes.oci.specification import HOME, ContainerWish, specification_of
from pistage.agent.runtimes.oci.supervisor_connection import LinkBrokenError, SocketLink, is_listening, listen
from pistage.agent.runtimes.oci.tools import ToolError
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.users import is_root
from pistage.value import replace

#: Names of networks, each with a container's aliases there.
Joined = Sequence[tuple[str, Sequence[str]]]
_GONE_S: Final = 60.0
_AGAIN_S: Final = 0.05


class OciContainer:
    """The container `name` of an attempt, whichever agent process has made it. It need not exist."""

    def __init__(self, machine: OciMachine, attempt_id: str, name: str) -> None:
        self._machine = machine
        self._attempt_id = attempt_id
        self._child: int | None = None  # its runc, if this process has started that
        self._turn = asyncio.Lock()
        self.name = name
        self.id = f"{attempt_id}-{name}"
        self.bundle = machine.attempts / attempt_id / name
        self.home = self.bundle / "home"  # it sees this as the supervisor's directory

    async def start(self, image: StoredImage, wish: ContainerWish, networks: Joined | None) -> None:
        """Make it, in place of what there is of it, and wait until it answers. With None it has no network at all."""
        if self.bundle.exists():
            await self.remove()
        hostname = hashlib.sha256(self.id.encode()).hexdigest()[:12]
        wish = replace(wish, env=image.configuration.env)
        if networks is not None:
            attach = self._machine.networks.attach
            endpoint = await attach(self.id, attempt_id=self._attempt_id, hostname=hostname, networks=networks)
            wish = replace(wish, endpoint=endpoint)
        specification = specification_of(wish, self._machine.host, name=self.id, hostname=hostname)
        try:
            self._write_bundle(wish, json.dumps(specification))
            _lay_out(self.bundle / "upper", image, wish.endpoint.files if wish.endpoint else ())
            with listen(self.bundle) as listener:
                self._child = self._machine.runc.run(self.id, self.bundle, image, wish.mounts, listener.fileno())
        except OSError as error:
            raise no_room(error) from None
        if not await self.answers():
            await self.stop()
            raise runc.failed_start(self.bundle)

    def _write_bundle(self, wish: ContainerWish, specification: str) -> None:
        for name in ("root", "upper", "work"):
            make_directory(self.bundle / name)
        program = make_directory(self.home, 0o1777) / os.path.basename(supervisor.PATH)  # noqa: PTH119 - not of here
        program.write_bytes(supervisor.of_this_machine().read_bytes())
        program.chmod(0o755)
        for number, descriptor in enumerate(one.descriptor for one in wish.mounts if one.descriptor is not None):
            target = make_directory(self.bundle / "binds") / str(number)
            target.mkdir() if stat.S_ISDIR(os.fstat(descriptor).st_mode) else target.touch()
        (self.bundle / "config.json").write_text(specification, encoding="ascii")

    @asynccontextmanager
    async def linked(self) -> AsyncIterator[SocketLink]:
        """A link for a block."""
        with closing(SocketLink(self.bundle)) as link:
            yield link

    async def carry_out(self, *orders: bytes) -> None:
        """Have the supervisor carry out orders. ExecutionError if one fails."""
        async with self.linked() as link:
            await link.carry_out(*orders)

    @property
    def is_there(self) -> bool:
        """Whether it runs, is starting, or has only just ended."""
        return is_listening(self.bundle)

    async def answers(self) -> bool:
        """Whether it runs; waits for one that is starting."""
        try:
            await self.carry_out()
        except LinkBrokenError:
            return False
        return True

    def become(self, user: str) -> bytes:
        """The order after which a link acts as a user of the image; ExecutionError `refused` if there is only root."""
        privileges = self._machine.privileges
        if not privileges.has_only_root:
            return order(SupervisorOrder.USER, user or "0")
        if not is_root(user):
            reason = f"this agent cannot run as the user {user}: {'; '.join(privileges.lacks)}"
            raise ExecutionError(FailureClass.REFUSED, reason)
        return b""

    @property
    def has_killed_for_memory(self) -> bool:
        """Whether the kernel has done that in it; known only while it runs."""
        groups = self._machine.host.groups
        return groups is not None and groups.has_killed(self.id)

    async def stop(self) -> None:
        """Kill all its processes; on return they are gone, and its files are there. ExecutionError if they are not."""
        said = "it does not end"
        try:
            async with asyncio.timeout(_GONE_S), self._turn:
                if self._child is not None:
                    await runc.end_child(self._child)
                    self._child = None
                while self._machine.runc.knows(self.id) or self.is_there:
                    try:
                        await self._machine.runc.delete(self.id)
                    except ToolError as error:  # its own runc may be doing the same
                        said = str(error)
                    await asyncio.sleep(_AGAIN_S)
        except OSError as error:
            reason = f"container {self.id} could not be stopped: {error.strerror or said}"
            raise ExecutionError(FailureClass.LOST, reason) from None
        self._machine.networks.detach(self.id)

    async def remove(self) -> None:
        """Stop it, and remove its files. ExecutionError if that fails."""
        await self.stop()
        await self._machine.remove(self.bundle)


def _lay_out(upper: Path, image: StoredImage, files_of_etc: Iterable[str]) -> None:
    """Lay over the image what an engine does: mount points that are no links, and two files that programs look for."""
    for point in ("/proc", "/sys", "/dev", HOME):
        make_directory(upper / point.lstrip("/"))
    (upper / ".dockerenv").touch()
    # An overlay shows a directory with the owner and mode of its topmost layer, and the agent can give only root.
    places = (image.directory / layer / "etc" for layer in image.layers)
    etc = next((place.lstat() for place in places if os.path.lexists(place)), None)
    if etc is None or (stat.S_ISDIR(etc.st_mode) and (etc.st_uid, etc.st_gid) == (os.geteuid(), os.getegid())):
        (make_directory(upper / "etc") / "mtab").symlink_to("/proc/mounts")
        for file in files_of_etc:
            (upper / file.lstrip("/")).touch()
        if etc is not None:
            (upper / "etc").chmod(stat.S_IMODE(etc.st_mode))

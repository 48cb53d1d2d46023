"""Service containers in the kubernetes runtime.

Their commands run under the supervisor, so that they also stop when the pod's lease expires.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Final

from pistage.agent.runtimes.common.containers import LOG_EXCERPT_CHARS, secret_paths
from pistage.agent.runtimes.common.contract import (
    STDERR,
    STDOUT,
    AttemptNotes,
    ExecutionError,
    Exit,
    FollowService,
    RunningCommand,
    Sink,
    StepCommand,
)
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.images import PodImages
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.kubernetes.specs import HOME, PROGRAM, SPOOLS, PodContainer
from pistage.agent.runtimes.supervisor.command import STREAM_OF
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.ports import forward_argv, wait_until_forwarding
from pistage.agent.runtimes.supervisor.requests import link_orders, secret_orders
from pistage.agent.runtimes.supervisor.services import KEY, SupervisedService
from pistage.agent.runtimes.supervisor.trailer import TrailerReader
from pistage.core.plans.plan import FailureClass, Service
from pistage.core.plans.users import numbers_of

_ROOT_UID: Final = 0
_USER_HINT_TIMEOUT_S: Final = 30.0
#: Matches failure messages that suggest a wrong user, such as "Operation not permitted".
_ABOUT_USERS: Final = re.compile(r"permi(ssion|tted)|denied|owner|root|user", re.IGNORECASE)
#: A shell test for whether PostgreSQL needs a new data directory, because it rejects one that its user does not own.
#: The test fails if the directory already holds a database, so that existing data is never ignored.
_NEEDS_OWN_PGDATA: Final = 'cd "$PGDATA" && test -w . && test ! -O . && test ! -e PG_VERSION'
#: A shell test for whether `PGUSER` must be set. PostgreSQL clients use the system user's name as their role. If the
#: user has no name, even `pg_isready` does not try to connect.
_LACKS_ROLE: Final = 'test -z "$PGUSER" && ! id -un'
_IS_EMPTY_AND_UNWRITABLE: Final = 'test ! -w . && names=$(ls -A) && test -z "$names"'


class PodService(SupervisedService):
    """A service that runs under the supervisor in its own container of the attempt's pod.

    The inherited `command` describes what to run, including its variables and secrets. `_command` is the handle with
    which the supervisor starts and follows that process. An "order" is a request to the supervisor.
    """

    def __init__(
        self, pod: RunningPod, container: PodContainer, service: Service, images: PodImages, notebook: AttemptNotes
    ) -> None:
        super().__init__(service, container.name, notebook)
        self._pod = pod
        self._container = container
        self._images = images
        self._supervisor = PodSupervisor(pod, container.name)
        self._command = self._supervisor.command(KEY)
        self._adapted: dict[str, str] = {}  # extra variables that let the image run as an unexpected user
        self._workdir = "."

    @property
    def _imposed_user(self) -> int | None:
        """Return the uid that the pod's security settings force the service to run as.

        Return None if the service's user comes from the pipeline file or from the image.
        """
        if self._service.user:
            return None
        uid = self._pod.container(self._container.name).user
        return None if uid == _ROOT_UID else uid

    async def start(self, command: StepCommand | None = None, follow: FollowService | None = None) -> None:
        """Start the service. If it fails and its image may expect another user, add a hint to the error."""
        try:
            await super().start(command, follow)
        except ExecutionError as failure:
            if failure.failure is not FailureClass.FAILURE or self._imposed_user is None:
                raise
            image = await self.image()
            may_need_other_user = image.user or image.volumes or _ABOUT_USERS.search(failure.reason)
            if not may_need_other_user:
                raise
            raise ExecutionError(failure.failure, f"{failure.reason}; {await self._user_hint()}") from None

    async def _user_hint(self) -> str:
        ran = f"it ran as user {self._imposed_user}"
        with suppress(ExecutionError, TimeoutError):
            async with asyncio.timeout(_USER_HINT_TIMEOUT_S):
                user = await self._expected_user()
                uid_and_gid = numbers_of(user)
                expected_uid = uid_and_gid[0] if uid_and_gid else None
                if expected_uid not in {None, _ROOT_UID, self._imposed_user}:
                    return f'{ran}, but its image expects another user: give the service `user: "{user}"`'
        return f"{ran}: if its image needs another user, set the service's `user` to that id"

    async def _expected_user(self) -> str:
        """Return the uid that the service's image expects to run as, or "" if it is unknown.

        That is the image's user if it sets one, and otherwise the owner of its first volume.
        """
        image = await self.image()
        if numbers_of(image.user):
            return image.user
        if image.user:
            words = ["id", "-u", image.user.partition(":")[0]]
        elif image.volumes:
            words = ["stat", "-c%u", image.volumes[0]]
        else:
            return ""
        return await self._output_of(*words) or ""

    async def _output_of(self, *words: str) -> str | None:
        """Run a command in the service's container and return its output, or None if it fails."""
        with suppress(ExecutionError):
            output = OutputTail()
            if await self.check(f"check-{os.urandom(6).hex()}", words, output) == 0:
                return output.text.decode(errors="replace").strip()
        return None

    async def _adapt_postgres(self) -> None:
        """Set `PGDATA` and `PGUSER` if necessary, so that PostgreSQL can run as an arbitrary user.

        PostgreSQL's user must own the data directory, and only root could change its owner. `PGDATA` is therefore set
        to a new subdirectory, which the user will own.
        """
        directory = {**(await self.image()).env, **self.command.env}.get("PGDATA")
        if not directory or not self._pod.container(self._container.name).user:
            return
        if await self._passes_shell_test(_NEEDS_OWN_PGDATA):
            self._adapted["PGDATA"] = f"{directory.rstrip('/')}/pgdata"
        if await self._passes_shell_test(_LACKS_ROLE):
            self._adapted["PGUSER"] = "postgres"

    async def _move_workdir(self) -> None:
        """Use the home directory as the working directory if the image's data directory is not writable.

        Redis would start in such a directory, but reject writes after the first failed snapshot.
        """
        image = await self.image()
        is_for_data = image.workdir in {*image.volumes, "/data"}  # newer Redis images declare no volume
        if self._imposed_user and is_for_data and await self._passes_shell_test(_IS_EMPTY_AND_UNWRITABLE):
            self._workdir = HOME

    async def _passes_shell_test(self, condition: str) -> bool:
        return await self._output_of("/bin/sh", "-c", condition) is not None

    async def image(self) -> ImageConfiguration:
        return await self._images.of(self._container, self._pod.container(self._container.name).image_id)

    async def launch(self, words: Sequence[str]) -> None:
        # The containers of a pod share localhost, so a port only needs forwarding if it is mapped to another number.
        routes = ((port, "127.0.0.1") for port in self._service.ports if port.local != port.target)
        forward = forward_argv(PROGRAM, routes)
        if forward:
            forwarder = self._supervisor.command("ports")
            await forwarder.start(forward, {}, workdir="/")
            await wait_until_forwarding(forwarder)
        await self._adapt_postgres()
        await self._move_workdir()
        before = [*link_orders(self._service), await self._user_order(), *secret_orders(self.command)]
        await self._command.start(words, self._environment(), workdir=self._workdir, before=before)
        self._command.let_go()  # closes the connection that started the service, which keeps running

    async def found(self) -> RunningCommand:
        """Return the handle of the started service, even if it was started before the agent restarted."""
        return self._command

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        command = self._supervisor.command(key)
        await command.start(words, self._environment(), workdir=self._workdir, before=[await self._user_order()])
        return (await command.ended(said)).code

    async def _user_order(self) -> bytes:
        """Return the supervisor order that switches to the service's user, or no bytes if no switch is needed."""
        # A container that `switches` runs as root, and each command in it switches to its own user.
        if not self._container.switches:
            return b""
        user = self._service.user or (await self.image()).user
        return order(SupervisorOrder.USER, user) if user else b""

    def _environment(self) -> dict[str, str]:
        return {**self.command.env, **self._adapted, **secret_paths(self.command)}

    async def look(self) -> tuple[Exit | None, bytes]:
        """Return the service's exit status (None while it is running) and the end of its log."""
        spools = EndpointTree(self._supervisor, top=f"{SPOOLS}/{KEY}")
        found = {entry.path: entry.size for entry in await spools.look_at(["out", "err"])}
        sizes = {STDOUT: found.get("out", 0), STDERR: found.get("err", 0)}
        # `persist` retries the read if the connection breaks and then recovers.
        reader, output = await self._supervisor.persist(lambda: self._read_ends(sizes))
        ended = reader.scanners[STDOUT].exit
        if self._pod.container(self._container.name).is_oom:
            await reader.flush()
            # 137 is the exit code of a process that SIGKILL ended.
            ended = Exit(code=137 if ended is None else ended.code, is_oom=True)
        return ended, output.text

    async def _read_ends(self, sizes: dict[int, int]) -> tuple[TrailerReader, OutputTail]:
        """Read the last `LOG_EXCERPT_CHARS` bytes of each stream's file, given the file sizes by stream number.

        Return the reader, which has the exit status if the files end with it, and the output.
        """
        offsets = {number: max(0, size - LOG_EXCERPT_CHARS) for number, size in sizes.items()}
        output = OutputTail()
        reader = TrailerReader(self._command.nonce, output)
        reader.offsets = dict(offsets)
        async with aclosing(self._supervisor.follow(KEY, None, reader)) as frames:
            while any(offsets[number] < size for number, size in sizes.items()):
                kind, data = await anext(frames)
                if kind not in STREAM_OF:
                    break
                offsets[STREAM_OF[kind]] += len(data)
                await reader.feed(STREAM_OF[kind], data)
        return reader, output

"""The connections to a supervisor and their users, with the parameters and members of release 0.5.0."""

from __future__ import annotations

import asyncio
import os
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any, cast

import aiohttp

from pistage.agent.runtimes.common.file_trees import ContentChunk
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.exec_connection import PodExec, PodLink
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.oci.supervisor_connection import OciLink
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.file_writes import write_files
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.listed_files import ListedTree
from pistage.agent.runtimes.supervisor.requests import PIECE_BYTES, file_orders
from pistage.wire.bundles import BundleEntry


class ContainerLink(PodLink):
    """A connection over an exec of its own. The caller must close `socket`."""

    def __init__(
        self, socket: aiohttp.ClientWebSocketResponse, lease: PodLease, on_over: Callable[[str], None]
    ) -> None:
        super().__init__(PodExec(cast("Any", None), socket), lease, on_over, lambda _: None)
        self.socket = socket

    @classmethod
    def owned(
        cls, streams: object, lease: PodLease, on_over: Callable[[str], None], on_drop: Callable[[PodLink], None]
    ) -> PodLink:
        """Create a connection that its pod closes."""
        assert isinstance(streams, PodExec), "a pod of 0.5.0 has no channel"
        link = cls(streams.socket, lease, on_over)
        PodLink.__init__(link, streams, lease, on_over, on_drop)
        return link

    async def send(self, *orders: bytes) -> None:
        await self.write_in(b"".join(orders))

    async def quit(self) -> None:
        with suppress(KubernetesGoneError, TimeoutError):
            async with asyncio.timeout(1.0):
                await self.send(order(SupervisorOrder.QUIT))


class AttemptPod(RunningPod):
    """A pod that opens an exec for each connection, and repeats operations itself."""

    make_link = ContainerLink.owned

    def linked(self, container: str) -> AbstractAsyncContextManager[SupervisorLink]:
        return PodSupervisor(self, container).linked()

    async def persist[T](self, job: Callable[[], Awaitable[T]]) -> T:
        return await PodSupervisor(self, "").persist(job)

    async def carry_out(self, container: str, *orders: bytes) -> None:
        await PodSupervisor(self, container).carry_out(*orders)


class ShellLink:
    """The streams of a debug shell in a pod."""

    def __init__(self, pod: RunningPod, link: SupervisorLink) -> None:
        self.read, self.write, self.close = link.read, link.write, link.close

    @classmethod
    async def start(cls, pod: RunningPod, container: str, before: bytes) -> ShellLink:
        await pod.refuse_if_ending()
        return cls(pod, await PodSupervisor(pod, container).pipes_to(["shell"], before))


class SocketLink(OciLink):
    """A connection to an OCI container."""

    def close(self) -> None:  # type: ignore[override]  # it was not a coroutine
        self.drop()

    async def has_rung(self) -> bool:
        return bool(await self.read())


class SupervisorFileTree(ListedTree):
    """A file tree whose subclass provides the connections."""

    def __init__(self, top: str, *, spools: str, become: bytes = b"") -> None:
        super().__init__(top)
        self._spools, self._become = spools, become

    @abstractmethod
    def linked(self) -> AbstractAsyncContextManager[SupervisorLink]: ...

    def listing(self, words: Sequence[str]) -> AbstractAsyncContextManager[SupervisorLink]:
        return self._running("list", *words)

    def reading(self, rows: bytes) -> AbstractAsyncContextManager[SupervisorLink]:
        name = f"{self._spools}/{os.urandom(8).hex()}"
        return self._running("contents", name, before=b"".join(file_orders(name, rows)))

    async def home(self) -> str:
        async with self._running("who", before=self._become) as link:
            text = b""
            while not text.endswith(b"\0") and len(text) < PIECE_BYTES:
                text += (await link.read_out()).data
        return os.fsdecode(text[:-1].split(b" ", 2)[-1]) or "/"

    async def write_by(
        self, link: SupervisorLink, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]
    ) -> None:
        await write_files(link.carry_out, entries, contents, top=self._top, before=self._become)

    @asynccontextmanager
    async def _running(self, *words: str, before: bytes = b"") -> AsyncIterator[SupervisorLink]:
        async with self.linked() as link:
            await link.turn_into(*words, before=before)
            yield link

"""Lists, reads and writes files in a pod's containers through the supervisor."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from functools import partial

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk, Contents, FoundFiles
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.exec_connection import ContainerLink
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.kubernetes.specs import SPOOLS
from pistage.agent.runtimes.supervisor.file_requests import SupervisorFileTree
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry


class PodTree(SupervisorFileTree):
    """Lists, reads and writes the files below `top` in one container of a pod.

    Reads are retried if the connection breaks.
    """

    def __init__(self, pod: AttemptPod, container: str, *, top: str, become: bytes = b"") -> None:
        super().__init__(top, spools=SPOOLS, become=become)
        self._pod = pod
        self._container = container

    def linked(self) -> AbstractAsyncContextManager[ContainerLink]:
        return self._pod.linked(self._container)

    def broken(self, what: str) -> Exception:
        return KubernetesGoneError(what)

    async def home(self) -> str:
        return await self._pod.persist(super().home)

    async def find(self, selection: Selection) -> FoundFiles:
        return await self._pod.persist(partial(super().find, selection))

    async def fingerprint(self, selection: Selection) -> str:
        return await self._pod.persist(partial(super().fingerprint, selection))

    async def look_at(self, paths: Sequence[str]) -> Sequence[BundleEntry]:
        return await self._pod.persist(partial(super().look_at, paths))

    async def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        """Yield the contents of `files`. After a broken connection, read again and skip the chunks already yielded."""
        given = 0
        while True:
            try:
                async with aclosing(super().read(files, lengths)) as pieces:
                    read = 0
                    async for piece in pieces:
                        if (read := read + 1) > given:
                            given = read
                            yield piece
                return
            except KubernetesGoneError as gone:
                await self._pod.recover(gone)

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Create the files in `entries` in the pod's container, with the data from `contents`.

        If the connection breaks, raise `ExecutionError` (`lost`). The write cannot be retried, because `contents` can
        be read only once.
        """
        link = await self._pod.persist(lambda: self._pod.open(self._container))
        try:
            await self.write_by(link, entries, contents)
        except KubernetesGoneError as gone:
            raise ExecutionError(FailureClass.LOST, f"the connection to its pod broke: {gone}") from None
        finally:
            self._pod.drop(link)

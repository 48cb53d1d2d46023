"""The supervisor of a shell in a pod: a link that has turned into it. It ends with the pod's lease at the latest."""

from __future__ import annotations

from contextlib import suppress

from pistage.agent.runtimes.common.contract import STDOUT, ExecutionError
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.link import ContainerLink
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.core.plans.plan import FailureClass


class ShellLink:
    """See `ShellPipes`."""

    def __init__(self, pod: AttemptPod, link: ContainerLink) -> None:
        self._pod, self._link = pod, link
        self._has_ended = False

    @classmethod
    async def start(cls, pod: AttemptPod, container: str, before: bytes) -> ShellLink:
        """Start it after the orders `before`, with one try."""
        await pod.refuse_if_ending()
        try:
            link = await pod.open(container)
            try:
                await link.turn_into("shell", before=before)
            except BaseException:
                pod.drop(link)
                raise
        except KubernetesGoneError as gone:
            raise ExecutionError(FailureClass.LOST, f"its pod cannot be reached: {gone}") from None
        return cls(pod, link)

    async def write(self, data: bytes) -> None:
        with suppress(KubernetesGoneError):
            await self._link.write_in(data)

    async def read(self) -> bytes:
        """See `ShellPipes`. What comes on the second stream is a last word."""
        if not self._has_ended:
            with suppress(KubernetesGoneError):
                stream, data = await self._link.read_out()
                self._has_ended = stream != STDOUT
                return data
        return b""

    async def close(self) -> None:
        self._pod.drop(self._link)

"""The private engine in the kubernetes runtime, which runs in a privileged container of the attempt's pod."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import STDOUT, AttemptNotes, ExecutionError, Provisions
from pistage.agent.runtimes.common.private_engine import ENGINE, as_service
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.exec_connection import PodLink
from pistage.agent.runtimes.kubernetes.images import PodImages
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.kubernetes.services import PodService
from pistage.agent.runtimes.kubernetes.specs import PROGRAM, PodContainer
from pistage.agent.runtimes.supervisor.requests import bundle_orders
from pistage.core.plans.plan import FailureClass

# In both scripts, $0 is the supervisor, and $@ is its subcommand.
#: Kills the tunnel whose process id is in /run/tunnel, and starts a new one. A node may never notice that the earlier
#: tunnel's connection broke, so that tunnel could still hold the ports.
_TUNNEL: Final = """read -r old </run/tunnel && grep -q tunnel /proc/$old/cmdline && kill -9 $old
echo $$ >/run/tunnel; exec "$0" tunnel"""
#: Kubernetes may drop the last output of a process that exits, and a silent connection counts as broken. So the byte 1
#: is a heartbeat, the byte 2 marks the end, and the shell stays until its input is closed.
_COMMAND: Final = r"""while sleep 20 >/dev/null; do printf '\1'; done & "$0" "$@"; kill $!; printf '\2'; read -r _"""


class PodEngine(PodService):
    """The `EngineContainer` of the kubernetes runtime."""

    def __init__(
        self,
        pod: RunningPod,
        container: PodContainer,
        images: PodImages,
        notebook: AttemptNotes,
        *,
        provisions: Provisions,
    ) -> None:
        assert container.context is not None, "the engine is one of the task's containers"
        super().__init__(pod, container, as_service(container.context), images, notebook)
        self._files = bundle_orders(provisions)

    async def image(self) -> ImageConfiguration:
        """Return an empty configuration, because the engine's command and user do not come from its image."""
        return ImageConfiguration(digest="")

    async def launch(self, words: Sequence[str]) -> None:
        if self._files:
            await self._supervisor.carry_out(*self._files)
        await super().launch(words)


class EngineLink:
    """The `ShellPipes` of a subcommand that the image gateway runs in the engine's container."""

    def __init__(self, pod: RunningPod, link: PodLink, *, is_tunnel: bool) -> None:
        self._pod = pod
        self._link = link
        self._is_tunnel = is_tunnel
        self._has_ended = False

    @classmethod
    async def start(cls, pod: RunningPod, words: Sequence[str]) -> EngineLink:
        """Start the tunnel, or a subcommand that prints text. Raises ExecutionError if the pod has stopped."""
        is_tunnel = words[0] == "tunnel"
        script = _TUNNEL if is_tunnel else _COMMAND
        # Discard errors, but keep the original stderr open as descriptor 3. containerd would otherwise close the input.
        script = f"exec 3>&2 2>/dev/null; {script}"

        async def connect() -> EngineLink:
            link = await pod.open(ENGINE)
            await link.kept_after(link.turn_into("feed", "/dev/stdin", "/bin/sh", "-c", script, PROGRAM, *words))
            return cls(pod, link, is_tunnel=is_tunnel)

        await pod.refuse_if_ending()
        return await PodSupervisor(pod, ENGINE).persist(connect)

    async def write(self, data: bytes) -> None:
        with suppress(KubernetesGoneError):  # `read` reports it
            await self._link.write_in(data)

    async def read(self) -> bytes:
        with suppress(KubernetesGoneError):
            while not self._has_ended:
                stream, data = await self._link.read_out()
                if stream != STDOUT:
                    break
                if not self._is_tunnel:
                    self._has_ended = b"\2" in data
                    data = data.translate(None, b"\1\2")  # remove the heartbeats and the end mark of `_COMMAND`
                if data:
                    return data
        if self._is_tunnel or self._has_ended:
            return b""
        raise ExecutionError(FailureClass.LOST, "the connection to the private engine broke")

    async def close(self) -> None:
        self._pod.drop(self._link)

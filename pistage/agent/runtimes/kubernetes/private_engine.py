"""An attempt's private Docker engine in the kubernetes runtime. It runs in a privileged container of the attempt's pod.

The agent also runs subcommands of Pistage's supervisor program in that container. One of them is the long-running
`tunnel`, which listens on ports in the container. The others print some text and exit.
"""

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
#: Runs any other subcommand, with three additions:
#: - A background loop prints `_HEARTBEAT` every 20 seconds, because a silent connection counts as broken.
#: - `_END_MARK` is printed after the subcommand has exited.
#: - `read` then keeps the shell alive until its input is closed, because Kubernetes may drop the last output of a
#:   process that exits.
_COMMAND: Final = r"""while sleep 20 >/dev/null; do printf '\1'; done & "$0" "$@"; kill $!; printf '\2'; read -r _"""
_HEARTBEAT: Final = b"\1"
_END_MARK: Final = b"\2"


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
        self._ca_bundle_requests = bundle_orders(provisions)  # make the supervisor write the agent's CA bundle, if any

    async def image(self) -> ImageConfiguration:
        """Return an empty configuration, because the engine's command and user do not come from its image."""
        return ImageConfiguration(digest="")

    async def launch(self, words: Sequence[str]) -> None:
        if self._ca_bundle_requests:
            await self._supervisor.carry_out(*self._ca_bundle_requests)
        await super().launch(words)


class EngineLink:
    """The input and output of a subcommand that runs in the engine's container. Implements `ShellPipes`."""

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
            # The supervisor's subcommand `feed FILE COMMAND…` executes COMMAND with FILE as its input.
            subcommand = ("feed", "/dev/stdin", "/bin/sh", "-c", script, PROGRAM, *words)
            # After `turn_into`, the connection carries the script's input and output instead of supervisor requests.
            # `kept_after` closes the connection if that fails.
            await link.kept_after(link.turn_into(*subcommand))
            return cls(pod, link, is_tunnel=is_tunnel)

        await pod.refuse_if_ending()
        return await PodSupervisor(pod, ENGINE).persist(connect)  # calls it again if the connection breaks

    async def write(self, data: bytes) -> None:
        with suppress(KubernetesGoneError):  # `read` reports it
            await self._link.write_in(data)

    async def read(self) -> bytes:
        """Return the next output, or b"" at its end.

        The tunnel simply ends with its connection. For any other subcommand, a connection that ends before `_END_MARK`
        raises ExecutionError.
        """
        with suppress(KubernetesGoneError):
            while not self._has_ended:
                stream, data = await self._link.read_out()
                if stream != STDOUT:  # the script discards its stderr, so anything else means that it has failed
                    break
                if not self._is_tunnel:
                    self._has_ended = _END_MARK in data
                    data = data.translate(None, delete=_HEARTBEAT + _END_MARK)
                if data:
                    return data
        if self._is_tunnel or self._has_ended:
            return b""
        raise ExecutionError(FailureClass.LOST, "the connection to the private engine broke")

    async def close(self) -> None:
        self._pod.drop(self._link)

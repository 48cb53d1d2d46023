"""The commands and file trees that each container runtime had, on top of the classes that the runtimes share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from pistage.agent.runtimes.common.containers import secret_paths
from pistage.agent.runtimes.common.contract import Exit, StepCommand
from pistage.agent.runtimes.common.script_files import script_variables
from pistage.agent.runtimes.docker.command import DockerContainer
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.kubernetes.command import PodSupervisor
from pistage.agent.runtimes.kubernetes.pod import RunningPod
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.supervisor_connection import LinkBrokenError
from pistage.agent.runtimes.supervisor.command import SupervisedCommand, nonce_of
from pistage.agent.runtimes.supervisor.connection import SupervisorEndpoint, SupervisorLink
from pistage.agent.runtimes.supervisor.file_requests import EndpointTree
from pistage.agent.runtimes.supervisor.requests import secret_orders, secret_removals, start_arguments
from pistage.former.container_links import SupervisorFileTree


class ExecProcess(SupervisedCommand):
    """A command in a Docker container."""

    def __init__(
        self,
        engine: Engine,
        container: str,
        key: str,
        nonce: str,
        *,
        user: str,
        relaunch: Callable[[], Awaitable[SupervisorLink]] | None = None,
        stream: SupervisorLink | None = None,
    ) -> None:
        async def launch() -> None:
            self._link = await relaunch() if relaunch else None

        super().__init__(DockerContainer(engine, container, user), key, nonce)
        self._link, self.relaunch = stream, launch


async def launch_exec(
    engine: Engine, container: str, command: StepCommand, words: Sequence[str], *, nonce: str, user: str
) -> SupervisorLink:
    env = {**command.env, **secret_paths(command), **script_variables(command)}
    about = start_arguments(words, env, key=command.key, nonce=nonce, workdir=command.workdir, stdin=command.input)
    return await DockerContainer(engine, container, user).launch(command.key, about, b"", command.launch)


async def write_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    await DockerContainer(engine, container, user).carry_out(*secret_orders(command))


async def remove_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    await DockerContainer(engine, container, user).carry_out(*secret_removals(command))


class OciCommand(SupervisedCommand):
    """A command in an OCI container."""

    def __init__(self, container: OciContainer, key: str, salt: str) -> None:
        super().__init__(container, key, nonce_of(salt, key))
        self._container = container

    @property
    def has_spool(self) -> bool:
        return self._container.has_spool(self.key)

    def last_words(self, count: int) -> tuple[Exit | None, bytes]:
        return self._container.last_words(self, count)


class _LinkedTree(EndpointTree):
    def __init__(self, endpoint: SupervisorEndpoint, *, top: str, become: bytes) -> None:
        super().__init__(endpoint, top=top, become=become)
        self.linked = endpoint.linked

    write_by = SupervisorFileTree.write_by


class OciTree(_LinkedTree):
    """The files of the OCI container that `opened` returns."""

    def __init__(self, opened: Callable[[], Awaitable[OciContainer]], *, top: str, become: bytes = b"") -> None:
        class _Endpoint(SupervisorEndpoint):
            broken = LinkBrokenError

            async def connect(self) -> SupervisorLink:
                return await (await opened()).connect()

        super().__init__(_Endpoint(), top=top, become=become)


class PodCommand(SupervisedCommand):
    """A command in a pod."""

    def __init__(self, pod: RunningPod, container: str, key: str) -> None:
        super().__init__(PodSupervisor(pod, container), key, nonce_of(pod.uid, key))


class PodTree(_LinkedTree):
    """The files of a pod's container."""

    def __init__(self, pod: RunningPod, container: str, *, top: str, become: bytes = b"") -> None:
        super().__init__(PodSupervisor(pod, container), top=top, become=become)

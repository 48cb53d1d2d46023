"""Services: containers of the pod whose commands run under the supervisor, so that they end with its lease, too."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.agent.runtimes.common.containers import LAST_WORDS_CHARS, secret_paths
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Exit, Notebook, Running, Sink
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.agent.runtimes.kubernetes.command import PodCommand
from pistage.agent.runtimes.kubernetes.files import PodTree
from pistage.agent.runtimes.kubernetes.images import PodImages
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.kubernetes.specs import PROGRAM, SPOOLS, PodContainer
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.orders import link_orders, secret_orders
from pistage.agent.runtimes.supervisor.ports import forward_words, wait_until_forwarding
from pistage.agent.runtimes.supervisor.services import KEY, SupervisedService
from pistage.agent.runtimes.supervisor.trailer import TrailerReader
from pistage.core.plans.plan import Service


class PodService(SupervisedService):
    """One service."""

    def __init__(
        self, pod: AttemptPod, container: PodContainer, service: Service, images: PodImages, notebook: Notebook
    ) -> None:
        super().__init__(service, container.name, notebook)
        self._pod = pod
        self._container = container
        self._images = images
        self._command = PodCommand(pod, container.name, KEY)

    async def image(self) -> ImageConfiguration:
        return await self._images.of(self._container, self._pod.container(self._container.name).image_id)

    async def launch(self, words: Sequence[str]) -> None:
        # The containers of a pod have one localhost, so only a port with another number needs to be relayed.
        routes = ((port, "127.0.0.1") for port in self._service.ports if port.local != port.target)
        if forward := forward_words(PROGRAM, routes):
            forwarder = PodCommand(self._pod, self._container.name, "ports")
            await forwarder.start(forward, {}, workdir="/")
            await wait_until_forwarding(forwarder)
        before = [*link_orders(self._service), await self._become(), *secret_orders(self.command)]
        await self._command.start(words, self._environment(), workdir=".", before=before)
        self._command.let_go()

    async def found(self) -> Running:
        return self._command

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        command = PodCommand(self._pod, self._container.name, key)
        await command.start(words, self._environment(), workdir=".", before=[await self._become()])
        return (await command.ended(said)).code

    async def _become(self) -> bytes:
        user = self._container.switches and (self._service.user or (await self.image()).user)
        return order(SupervisorOrder.USER, user) if user else b""

    def _environment(self) -> dict[str, str]:
        return {**self.command.env, **secret_paths(self.command)}

    async def look(self) -> tuple[Exit | None, bytes]:
        spools = PodTree(self._pod, self._container.name, top=f"{SPOOLS}/{KEY}")
        found = {entry.path: entry.size for entry in await spools.look_at(["out", "err"])}
        sizes = {STDOUT: found.get("out", 0), STDERR: found.get("err", 0)}
        reader, said = await self._pod.persist(lambda: self._read_ends(sizes))
        ended = reader.scanners[STDOUT].exit
        if self._pod.container(self._container.name).is_oom:
            await reader.flush()
            ended = Exit(code=137 if ended is None else ended.code, is_oom=True)
        return ended, said.text

    async def _read_ends(self, sizes: dict[int, int]) -> tuple[TrailerReader, OutputTail]:
        offsets = {number: max(0, size - LAST_WORDS_CHARS) for number, size in sizes.items()}
        said, has_begun = OutputTail(), False
        reader = TrailerReader(self._command.nonce, said)
        if any(sizes.values()):
            async with self._pod.linked(self._container.name) as link:
                await link.send(order(SupervisorOrder.FOLLOW, KEY, *offsets.values()))
                while any(offsets[number] < size for number, size in sizes.items()):
                    kind, data = await link.next()
                    if kind in {SupervisorAnswer.STDOUT, SupervisorAnswer.STDERR}:
                        offsets[int(kind)] += len(data)
                        await reader.feed(int(kind), data)
                    elif kind is SupervisorAnswer.BEGUN:
                        has_begun = True
                    elif kind is SupervisorAnswer.UNKNOWN or (has_begun and kind is not SupervisorAnswer.CLOCK):
                        break
        return reader, said

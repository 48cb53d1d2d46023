"""Services: containers of the pod whose commands run under the supervisor, so that they end with its lease, too."""

from __future__ import annotations

import asyncio
import os
from typing import Final

from pistage.agent.runtimes.common.containers import LAST_WORDS_CHARS, own_check, service_environment, words_of
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Notebook, StepCommand
from pistage.agent.runtimes.kubernetes.command import OutputTail, PodCommand
from pistage.agent.runtimes.kubernetes.files import PodTree
from pistage.agent.runtimes.kubernetes.frames import PodAnswer, PodOrder, order
from pistage.agent.runtimes.kubernetes.images import PodImages
from pistage.agent.runtimes.kubernetes.pod import AttemptPod
from pistage.agent.runtimes.kubernetes.specs import SPOOLS, PodContainer
from pistage.agent.runtimes.supervisor.trailer import TrailerScanner
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, HealthCheck, Service
from pistage.core.values.text import beginning_of, end_of

_KEY: Final = "service"
_READY: Final = "service:"  # note, before the name of a container


class PodService:
    """One service."""

    def __init__(
        self, pod: AttemptPod, container: PodContainer, service: Service, images: PodImages, notebook: Notebook
    ) -> None:
        self._pod = pod
        self._container = container
        self._service = service
        self._images = images
        self._notebook = notebook
        self._command = PodCommand(pod, container.name, _KEY)

    async def start(self) -> None:
        """Start it, and wait until it is ready."""
        service = self._service
        if self._notebook.read(_READY + self._container.name):
            return
        image = await self._images.of(self._container, self._pod.container(self._container.name).image_id)
        words = words_of(StepCommand(key=_KEY, script=None, command=service.command), image.entrypoint, image.command)
        await self._command.start(words, service_environment(service), workdir=".")
        self._command.let_go()
        check = service.health or (own_check(image.health.interval_s, image.health.retries) if image.health else None)
        try:
            async with asyncio.timeout(limits.SERVICE_READY_TIMEOUT_S):
                if check is not None:
                    kind, *test = (
                        image.health.test if image.health and not check.command else ("CMD-SHELL", check.command)
                    )
                    await self._wait_until_healthy(check, ["/bin/sh", "-c", *test] if kind == "CMD-SHELL" else test)
                elif (complaint := await self.complaint(is_starting=True)) is not None:
                    raise ExecutionError(FailureClass.FAILURE, complaint)
        except TimeoutError:
            reason = f"service {service.name} was not ready within {limits.SERVICE_READY_TIMEOUT_S} s"
            raise ExecutionError(FailureClass.FAILURE, reason + (await self._look())[1]) from None
        self._notebook.write(_READY + self._container.name, True)

    async def _wait_until_healthy(self, check: HealthCheck, words: list[str]) -> None:
        said = OutputTail()
        for _ in range(max(1, check.retries)):
            await asyncio.sleep(check.interval_s)
            command, said = PodCommand(self._pod, self._container.name, f"check-{os.urandom(6).hex()}"), OutputTail()
            await command.start(words, service_environment(self._service), workdir=".")
            if (await command.ended(said)).code == 0:
                return
            if (complaint := await self.complaint(is_starting=True)) is not None:
                raise ExecutionError(FailureClass.FAILURE, complaint)
        text = beginning_of(said.text.decode(errors="replace").strip(), LAST_WORDS_CHARS)
        raise ExecutionError(FailureClass.FAILURE, f"service {self._service.name} is not healthy: {text}")

    async def complaint(self, *, is_starting: bool = False) -> str | None:
        """How it has ended, with its last output; None if it runs, or has ended well after it was ready."""
        trailer, last_words = await self._look()
        is_killed = self._pod.container(self._container.name).is_oom
        code = 137 if is_killed and trailer.code is None else trailer.code
        if code is None or (code == 0 and not is_starting):
            return None
        memory = ", killed for its memory" if trailer.is_oom or is_killed else ""
        return f"service {self._service.name} ended with exit code {code}{memory}{last_words}"

    async def _look(self) -> tuple[TrailerScanner, str]:
        """Read only the ends of its spools: nobody follows a service."""
        spools = PodTree(self._pod, self._container.name, top=f"{SPOOLS}/{_KEY}")
        found = {entry.path: entry.size for entry in await spools.look_at(["out", "err"])}
        sizes = {STDOUT: found.get("out", 0), STDERR: found.get("err", 0)}
        return await self._pod.persist(lambda: self._read_ends(sizes))

    async def _read_ends(self, sizes: dict[int, int]) -> tuple[TrailerScanner, str]:
        offsets = {number: max(0, size - LAST_WORDS_CHARS) for number, size in sizes.items()}
        scanners = {number: TrailerScanner(self._command.nonce) for number in sizes}
        said, has_begun = b"", False
        if any(sizes.values()):
            async with self._pod.linked(self._container.name) as link:
                await link.send(order(PodOrder.FOLLOW, _KEY, *offsets.values()))
                while any(offsets[number] < size for number, size in sizes.items()):
                    kind, data = await link.next()
                    if kind in {PodAnswer.STDOUT, PodAnswer.STDERR}:
                        offsets[int(kind)] += len(data)
                        said = (said + scanners[int(kind)].feed(data))[-4 * LAST_WORDS_CHARS :]
                    elif kind is PodAnswer.BEGUN:
                        has_begun = True
                    elif kind is PodAnswer.UNKNOWN or (has_begun and kind is not PodAnswer.CLOCK):
                        break
        text = said.decode(errors="replace").strip()
        return scanners[STDOUT], f": {end_of(text, LAST_WORDS_CHARS)}" if text else ""

"""Services whose commands and health checks the supervisor runs: when they are ready, and how they have ended."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final

from pistage.agent.runtimes.common.containers import LAST_WORDS_CHARS, own_check, words_of
from pistage.agent.runtimes.common.contract import ExecutionError, Exit, Notebook, Sink, StepCommand
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration
from pistage.core import limits
from pistage.core.plans.plan import FailureClass, HealthCheck, Service
from pistage.core.values.text import beginning_of, end_of

#: Of a service's command.
KEY: Final = "service"
_READY: Final = "service:"  # note, before the name of a container


class SupervisedService(ABC):
    """One service, in the container of that name."""

    def __init__(self, service: Service, container: str, notebook: Notebook) -> None:
        self._service = service
        self._note = _READY + container
        self._notebook = notebook

    @abstractmethod
    async def image(self) -> ImageConfiguration:
        """How its image wants to be run."""

    @abstractmethod
    async def launch(self, words: Sequence[str]) -> None:
        """Start its command under `KEY`, unless that has been done. Nobody follows it."""

    @abstractmethod
    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        """Run a command beside it; returns the exit code."""

    @abstractmethod
    async def look(self) -> tuple[Exit | None, bytes]:
        """How it has ended, None while it runs, and the end of its output."""

    async def start(self) -> None:
        """Start it, and wait until it is ready."""
        service = self._service
        if self._notebook.read(self._note):
            return
        image = await self.image()
        command = StepCommand(key=KEY, script=None, command=service.command)
        await self.launch(words_of(command, image.entrypoint, image.command))
        check = service.health or (own_check(image.health.interval_s, image.health.retries) if image.health else None)
        try:
            async with asyncio.timeout(limits.SERVICE_READY_TIMEOUT_S):
                if check is not None:
                    kind, *test = (
                        image.health.test if image.health and not check.command else ("CMD-SHELL", check.command)
                    )
                    words = ["/bin/sh", "-c", *test] if kind == "CMD-SHELL" else test
                    await self._wait_until_healthy(check, words, image.health.start_period_s if image.health else 0)
                else:
                    await self._refuse_if_ended()
        except TimeoutError:
            reason = f"service {service.name} was not ready within {limits.SERVICE_READY_TIMEOUT_S} s"
            raise ExecutionError(FailureClass.FAILURE, reason + _last_words((await self.look())[1])) from None
        self._notebook.write(self._note, True)

    async def _wait_until_healthy(self, check: HealthCheck, words: list[str], start_period_s: float) -> None:
        """As in an engine, failures in the image's start period do not count, whoever has written the check."""
        said, uncounted = OutputTail(), int(start_period_s / check.interval_s) if check.interval_s else 0
        for _ in range(uncounted + max(1, check.retries)):
            await asyncio.sleep(check.interval_s)
            if await self.check(f"check-{os.urandom(6).hex()}", words, said := OutputTail()) == 0:
                return
            await self._refuse_if_ended()
        text = beginning_of(said.text.decode(errors="replace").strip(), LAST_WORDS_CHARS)
        raise ExecutionError(FailureClass.FAILURE, f"service {self._service.name} is not healthy: {text}")

    async def _refuse_if_ended(self) -> None:
        if (complaint := await self.complaint(is_starting=True)) is not None:
            raise ExecutionError(FailureClass.FAILURE, complaint)

    async def complaint(self, *, is_starting: bool = False) -> str | None:
        """How it has ended, with its last output; None if it runs, or has ended well after it was ready."""
        ended, said = await self.look()
        if ended is None or (ended.code == 0 and not is_starting):
            return None
        memory = ", killed for its memory" if ended.is_oom else ""
        return f"service {self._service.name} ended with exit code {ended.code}{memory}{_last_words(said)}"


def _last_words(said: bytes) -> str:
    text = said.decode(errors="replace").strip()
    return f": {end_of(text, LAST_WORDS_CHARS)}" if text else ""

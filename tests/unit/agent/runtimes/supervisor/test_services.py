"""Tests of health checks for service containers (sidecars such as databases), with a fake service.

The supervisor, Pistage's helper program inside containers, runs these services.
"""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError, Exit, Sink
from pistage.agent.runtimes.common.registry.documents import ImageConfiguration, ImageHealthCheck
from pistage.agent.runtimes.supervisor.services import SupervisedService
from pistage.core.plans.plan import FailureClass, HealthCheck, Service


class SlowService(SupervisedService):
    """A fake service whose tenth health check succeeds."""

    start_period_s, checks = 0.0, 0

    async def image(self) -> ImageConfiguration:
        health = ImageHealthCheck(test=("CMD", "ask"), interval_s=0.001, retries=3, start_period_s=self.start_period_s)
        return ImageConfiguration(digest="", command=("serve",), health=health)

    async def launch(self, words: Sequence[str]) -> None:
        pass

    async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
        self.checks += 1
        return int(self.checks < 10)

    async def look(self) -> tuple[Exit | None, bytes]:
        return None, b""


@pytest.mark.parametrize("health", [None, HealthCheck(command="ask", interval_s=0.001, retries=3)])
@pytest.mark.parametrize("start_period_s", [0, 60])
async def test_failed_checks_do_not_count_during_the_start_period(
    health: HealthCheck | None, start_period_s: float
) -> None:
    service = SlowService(Service(name="db", image="db", health=health), "s0", Mock(read=lambda _: None))
    service.start_period_s = start_period_s
    is_patient = bool(start_period_s) or health is None  # the image's own `retries` is not an additional limit
    with nullcontext() if is_patient else pytest.raises(ExecutionError, match="is not healthy"):
        await service.start()
    assert (service.checks == 10) == is_patient


@pytest.mark.parametrize("outcome", ["second passes", "first passes late", "error"])
async def test_hanging_check_does_not_block_the_next(outcome: str, monkeypatch: pytest.MonkeyPatch) -> None:
    has_second = asyncio.Event()

    class HangingService(SlowService):
        async def check(self, key: str, words: Sequence[str], said: Sink) -> int:
            self.checks = number = self.checks + 1
            if number > 1:
                has_second.set()
            await (has_second if (number == 1) == (outcome == "first passes late") else asyncio.Event()).wait()
            if outcome == "error":
                raise ExecutionError(FailureClass.LOST, "its container is gone")
            return 0

    monkeypatch.setattr("pistage.agent.runtimes.supervisor.services._CHECK_HANGS_S", 0.001)
    with pytest.raises(ExecutionError, match="is gone") if outcome == "error" else nullcontext():
        await HangingService(Service(name="db", image="db"), "s0", Mock(read=lambda _: None)).start()
    assert (task := asyncio.current_task()) and not task.cancelling()

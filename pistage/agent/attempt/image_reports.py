"""Reports the digests of an attempt's container images to the masters.

All jobs of a matrix must use the same version of an image. A matrix job therefore waits for the masters to choose one
digest for all jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.attempt_events import AttemptEvent, ImageResolved
from pistage.core.plans.plan import FailureClass
from pistage.wire import Assign, now_ms

_ANSWER_S: Final = 300.0  # the report is resent to each new leader, and lease expiry ends the wait sooner


class ImageReports:
    """Reports resolved image digests to the masters. Disabled while any master is too old to record digests."""

    def __init__(self, assign: Assign, report: Callable[[AttemptEvent], Awaitable[None]]) -> None:
        self._assign, self._report = assign, report
        self._answers: dict[str, asyncio.Future[str]] = {}

    async def record(self, name: str, digest: str, is_shared: bool) -> str:
        """Report to the masters which digest the image `name` resolved to on this agent, and return the digest that the
        attempt must use.

        With `is_shared`, all jobs of a matrix must use the same image, so wait for the digest that the masters choose.
        Raises ExecutionError if no master responds.
        """
        assign = self._assign
        if not assign.records_images:
            return digest
        event = ImageResolved(
            at=now_ms(), attempt_id=assign.attempt_id, fence=assign.fence, name=name, digest=digest, is_shared=is_shared
        )
        answer = self._answers[name] = asyncio.get_running_loop().create_future()
        await self._report(event)
        try:
            return (await asyncio.wait_for(answer, _ANSWER_S) if is_shared else "") or digest
        except TimeoutError:
            raise ExecutionError(FailureClass.LOST, f"no master confirmed the digest of image {name}") from None

    def take_answer(self, name: str, digest: str) -> None:
        """Handle the masters' reply to the report of which digest the image `name` resolved to.

        `digest` is the one that they recorded. It is passed to the `record` call that waits for it, if any.
        """
        if (answer := self._answers.get(name)) is not None and not answer.done():
            answer.set_result(digest)

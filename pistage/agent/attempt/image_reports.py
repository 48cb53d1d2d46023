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

# How long a matrix job waits for the masters to choose a digest. The wait survives a change of leader, because the
# agent resends the report. It ends early if the agent loses contact with the masters and its lease expires.
_ANSWER_S: Final = 300.0


class ImageReports:
    """Reports to the masters which exact version (digest) of each container image an attempt uses.

    Reporting is disabled while any master is too old to record digests.
    """

    def __init__(self, assign: Assign, report: Callable[[AttemptEvent], Awaitable[None]]) -> None:
        self._assign = assign
        self._report = report
        self._answers: dict[str, asyncio.Future[str]] = {}

    async def record(self, name: str, digest: str, is_shared: bool) -> str:
        """Report the `digest` that the image `name` resolved to, and return the digest that the attempt must use.

        `is_shared` means that the task is a matrix job, and all jobs of a matrix must use the same digest. In that
        case, wait for the masters to choose the digest, and raise ExecutionError if no master responds.
        """
        assign = self._assign
        if not assign.records_images:
            return digest
        event = ImageResolved(
            at=now_ms(), attempt_id=assign.attempt_id, fence=assign.fence, name=name, digest=digest, is_shared=is_shared
        )
        answer = self._answers[name] = asyncio.get_running_loop().create_future()
        await self._report(event)
        if not is_shared:
            return digest
        try:
            chosen_digest = await asyncio.wait_for(answer, _ANSWER_S)
        except TimeoutError:
            raise ExecutionError(FailureClass.LOST, f"no master confirmed the digest of image {name}") from None
        return chosen_digest or digest

    def take_answer(self, name: str, digest: str) -> None:
        """Handle the masters' reply that states which `digest` they recorded for the container image `name`.

        If a call of `record` is waiting for this reply, that call receives the digest.
        """
        if (answer := self._answers.get(name)) is not None and not answer.done():
            answer.set_result(digest)

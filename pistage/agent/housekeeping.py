"""Runs cleanup jobs so that a failure never stops the agent: expected errors are retried, and others are logged."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.backoff import BackoffDelay

log = logging.getLogger(__name__)

_RETRY_MIN_S = 0.1
_RETRY_MAX_S = 5.0


async def retry_until_done(job: Callable[[], Awaitable[None]], what: str) -> None:
    """Retry `job` with backoff while it raises ExecutionError.

    The engine may be unavailable, or the resource to remove may still be in use. Any other error is logged, and ends
    the retries. `what` names the job in the log.
    """
    backoff = BackoffDelay(_RETRY_MIN_S, _RETRY_MAX_S)
    while True:
        try:
            await log_errors(job(), what)
            return
        except ExecutionError as failure:
            log.debug("%s failed; retrying in %g s: %s", what, backoff.delay_s, failure.reason)
        await asyncio.sleep(backoff.take())


async def log_errors(job: Awaitable[None], what: str) -> None:
    """Run `job` and log unexpected errors, which would otherwise stop the agent and all its tasks.

    ExecutionError is expected, and propagates to the caller.
    """
    try:
        await job
    except ExecutionError:
        raise
    except Exception:
        log.exception("%s failed and may have left something behind", what)

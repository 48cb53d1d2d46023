"""Error handling and backoff for the leader's loops that talk to a Git provider."""

from __future__ import annotations

import logging
import random
import traceback
from collections.abc import Awaitable
from typing import Final

from pistage.core.notices import retry_delay_ms
from pistage.errors import Code, PistageError
from pistage.master.repositories.forges.interface import RateLimitedError

log = logging.getLogger(__name__)

_RETRY_S_MAX: Final = 120.0


async def problem_of(work: Awaitable[None]) -> PistageError | None:
    """Await `work`, and return its error instead of raising it."""
    try:
        await work
    except PistageError as problem:
        return problem
    except Exception as bug:  # one repository must not crash each leader in turn
        # Log the traceback but not the message, which may contain a credential.
        log.error("%s at\n%s", type(bug).__name__, "".join(traceback.format_tb(bug.__traceback__)))
        return PistageError(Code.INTERNAL, "a bug in Pistage; see the master's log")
    return None


def retry_delay_s(failures: int, problem: PistageError | None) -> float:
    """Return how long to wait after `failures` failed requests in a row, of which the last raised `problem`."""
    if isinstance(problem, RateLimitedError):
        return max(1.0, problem.wait_s)
    return min(_RETRY_S_MAX, retry_delay_ms(failures, random.random()) / 1000)

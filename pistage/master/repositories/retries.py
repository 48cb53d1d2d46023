"""Error handling and backoff for the leader's loops that talk to a Git provider."""

from __future__ import annotations

import logging
import random
import traceback
from collections.abc import Awaitable, Collection
from typing import Final

from pistage.core.notices import retry_delay_ms
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.repositories.forges.interface import RateLimitedError

log = logging.getLogger(__name__)

_RETRY_S_MAX: Final = 120.0  # after a temporary error; after a refusal, the delay grows to about ten minutes


class RetryProbes:
    """Limits the retries of one repository's statuses or comments, so that they do not grow with the backlog.

    A "post" is one status or comment, identified by a key. Each round tries the new posts first, and then the failed
    ones, starting with the least recently tried, so that none blocks the others for good.

    Failed posts form two groups: those with a temporary error, and those that the provider refused. Once a post fails
    in a round, the group that matches its error is not retried until the next round. The other group continues.
    """

    def __init__(self) -> None:
        self._is_temporary: dict[str, bool] = {}  # by the key of each failed post, the least recently tried first
        self._problems: dict[bool, PistageError] = {}  # of this round, by whether they are temporary

    @property
    def problem(self) -> PistageError | None:
        """Return the error of this round that is retried soonest, or None if nothing has failed."""
        return self._problems.get(True) or self._problems.get(False)

    def begin_round(self, keys: Collection[str]) -> list[str]:
        """Return the keys of all open posts in the order in which to try them."""
        self._is_temporary = {key: one for key, one in self._is_temporary.items() if key in keys}
        self._problems = {}
        new_keys = [key for key in keys if key not in self._is_temporary]
        failed_keys = list(self._is_temporary)
        return new_keys + failed_keys

    def admits(self, key: str) -> bool:
        """Return False for a failed post if one that had the same kind of error has failed in this round."""
        if key not in self._is_temporary:  # it has not failed
            return True
        return self._is_temporary[key] not in self._problems

    def note(self, key: str, problem: PistageError | None) -> None:
        """Record how a post ended."""
        self._is_temporary.pop(key, None)
        if problem is not None:
            self._is_temporary[key] = problem.code in TRANSIENT_CODES
            self._problems[self._is_temporary[key]] = problem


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
    delay_s = retry_delay_ms(failures, random.random()) / 1000
    return min(_RETRY_S_MAX, delay_s) if problem is None or problem.code in TRANSIENT_CODES else delay_s

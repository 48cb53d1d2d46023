"""Error handling and backoff for the leader's loops that talk to a Git provider."""

from __future__ import annotations

import logging
import random
import traceback
from collections.abc import Awaitable, Collection
from enum import Enum, auto
from typing import Final

from pistage.core.notices import retry_delay_ms
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.repositories.forges.interface import RateLimitedError

log = logging.getLogger(__name__)

_RETRY_S_MAX: Final = 120.0  # after a temporary error; after a refusal, the delay grows to about ten minutes


class _Group(Enum):
    """The two groups of failed posts, by the kind of their error."""

    TEMPORARY = auto()
    REFUSED = auto()


class RetryProbes:
    """Limits the retries of one repository's statuses or comments, so that they do not grow with the backlog.

    A "post" is one status or comment, identified by a key. Each round tries the new posts first, and then the failed
    ones, starting with the least recently tried, so that none blocks the others for good.

    Failed posts form two groups: those with a temporary error, and those that the provider refused. Once a post fails
    in a round, the group that matches its error is not retried until the next round. The other group continues.
    """

    def __init__(self) -> None:
        self._failed: dict[str, _Group] = {}  # the group of each failed post, the least recently tried post first
        self._problems: dict[_Group, PistageError] = {}  # each group's latest error in this round

    @property
    def problem(self) -> PistageError | None:
        """Return an error of this round, or None. A temporary error is preferred, because it is retried sooner."""
        return self._problems.get(_Group.TEMPORARY) or self._problems.get(_Group.REFUSED)

    def begin_round(self, keys: Collection[str]) -> list[str]:
        """Return the keys of all open posts in the order in which to try them."""
        self._failed = {key: group for key, group in self._failed.items() if key in keys}
        self._problems = {}
        new_keys = [key for key in keys if key not in self._failed]
        return [*new_keys, *self._failed]

    def admits(self, key: str) -> bool:
        """Return whether to try a post now. A failed post must wait if its group has had an error in this round."""
        if key not in self._failed:
            return True
        group = self._failed[key]
        return group not in self._problems

    def note(self, key: str, problem: PistageError | None) -> None:
        """Record how a post ended."""
        self._failed.pop(key, None)
        if problem is not None:
            group = _Group.TEMPORARY if problem.code in TRANSIENT_CODES else _Group.REFUSED
            self._failed[key] = group
            self._problems[group] = problem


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

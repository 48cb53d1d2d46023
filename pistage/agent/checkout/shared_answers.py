"""Shares the answers of Git servers between the checkouts that are under way together on an agent.

For example, if ten tasks of a run start together, one checkout lists the server's tags, and the others use its list.

A checkout uses another's answer only if the request was sent after the checkout began, and with the same URL and
credentials. The shared answer is therefore as fresh as if the checkout had sent the request itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from pistage.wire.git import CheckoutAccess


class GitQuestion(Enum):
    """What a checkout asks a Git server."""

    TAG_LIST = auto()  # the tags, in an HTTP request that the agent sends itself
    TAGS_BY_GIT = auto()  # the tags, with `git ls-remote`
    FULL_HISTORY = auto()


class _Key(NamedTuple):
    """Identifies a request. Requests with equal keys can share an answer."""

    question: GitQuestion
    access: CheckoutAccess
    is_submodule: bool


class SharedAnswers:
    """The checkouts that are under way on an agent, and their queue for each question."""

    def __init__(self) -> None:
        self.checkouts: set[CheckoutAnswers] = set()
        #: Only the checkout that holds a question's lock asks it. The others wait, and may then have the answer.
        self.turns: WeakValueDictionary[_Key, asyncio.Lock] = WeakValueDictionary()

    @contextmanager
    def joined(self) -> Iterator[CheckoutAnswers]:
        """Run one checkout in the block. It receives the answers to all requests that are sent from now on."""
        own = CheckoutAnswers(self)
        self.checkouts.add(own)
        try:
            yield own
        finally:
            self.checkouts.remove(own)


class CheckoutAnswers:
    """The answers that one checkout has received, to its own requests and to those of others."""

    def __init__(self, shared: SharedAnswers) -> None:
        self._shared = shared
        self.received: dict[_Key, Any] = {}

    async def fetch[T](
        self, question: GitQuestion, access: CheckoutAccess, ask: Callable[[], Awaitable[T]], *, is_submodule: bool
    ) -> T:
        """Return the answer to `question` if this checkout has already received one. Otherwise call `ask` to get it.

        If `ask` raises or is cancelled, nothing is shared, and the next checkout in the queue asks for itself.
        """
        key = _Key(question, access, is_submodule)
        if key not in self.received:
            async with self._shared.turns.setdefault(key, asyncio.Lock()):
                if key not in self.received:
                    await self._ask_for_all(key, ask)
        answer: T = self.received[key]
        return answer

    async def _ask_for_all(self, key: _Key, ask: Callable[[], Awaitable[object]]) -> None:
        begun = list(self._shared.checkouts)  # for a checkout that begins later, the answer may be out of date
        answer = await ask()
        for checkout in begun:
            checkout.received.setdefault(key, answer)

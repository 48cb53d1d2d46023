"""Responds to the leader's queries about which image an image name resolves to on this agent.

The leader needs this to decide whether a task with `reuse` can reuse an earlier result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Runtime
from pistage.agent.runtimes.common.registry.logins import auth_of
from pistage.agent.runtimes.common.registry.tags import ResolvedTag, ResolvingRuntime, TagResolver
from pistage.background import run_concurrently
from pistage.core.plans.plan import RegistryAuth
from pistage.core.plans.registries import registry_of
from pistage.value import replace
from pistage.wire import AskImages, ImageIds

_WAITING_MAX: Final = 1_000  # further queries get no response, so their tasks run instead of being reused
_AT_ONCE: Final = 16  # matches the leader's concurrency, so that a slow registry does not delay other queries
_RESOLVE_S: Final = 4.0  # below the leader's timeout; an engine that takes longer is downloading a new image


class ImageQueryResponder:
    """Answers the leader's queries about which exact image a name, such as `alpine:3`, means on this agent.

    The method `take` queues a query. The method `pump` answers the queued queries, several at a time.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._asked: asyncio.Queue[AskImages] = asyncio.Queue(_WAITING_MAX)

    def take(self, asked: AskImages) -> None:
        """Queue the leader's request to resolve some image names. If the queue is full, the request gets no
        response.
        """
        with suppress(asyncio.QueueFull):
            self._asked.put_nowait(asked)

    async def pump(self, send: Callable[[ImageIds], Awaitable[None]]) -> None:
        """Respond to the leader's queued queries about which images certain names resolve to, until cancelled.

        Each response is passed to `send`.
        """

        async def answer() -> None:
            while True:
                query = await self._asked.get()
                await send(await self._resolve(query))

        await run_concurrently(*(answer() for _ in range(_AT_ONCE)))

    async def _resolve(self, asked: AskImages) -> ImageIds:
        """Answer the leader's query `asked`: which exact image would a task get now for each image name?

        The answer has an immutable reference (a digest or an image id) for each name that could be resolved.
        If the runtime is unavailable or too slow, the answer's `ids` is None.
        """
        found: dict[str, ResolvedTag] = {}
        answer = ImageIds(question=asked.question, runtime=self._runtime.name, ids=None)
        try:
            if isinstance(self._runtime, ResolvingRuntime):
                resolver = self._runtime.tag_resolver()
                async with asyncio.timeout(_RESOLVE_S):
                    await run_concurrently(*(_add_tag(found, resolver, asked, name) for name in asked.names))
        except ExecutionError, TimeoutError:
            return answer
        ids = {name: one.pin for name, one in found.items() if one.pin}
        return replace(answer, ids=ids, problems={name: one.problem for name, one in found.items() if one.problem})


async def _add_tag(found: dict[str, ResolvedTag], resolver: TagResolver, asked: AskImages, name: str) -> None:
    """Resolve the image `name`, and store the result in `found`.

    If the agent does not have the image, the registry is asked only if `name` is in `asked.tags`. That field lists the
    images that are known to exist in a registry.
    """

    async def find_auth() -> RegistryAuth | None:
        login = asked.logins.get(name)
        return None if login is None else auth_of(registry_of(name), login)

    policy = asked.policies.get(name) or resolver.default
    found[name] = await resolver.resolve(name, policy, find_auth, looks_up_missing=name in asked.tags)


async def fetch_image_ids(runtime: Runtime, names: Iterable[str]) -> dict[str, str] | None:
    """Return the image id for each image name in `names` that the runtime has locally.

    Missing images are omitted. Return None if the runtime is unavailable.
    """
    try:
        return {name: found for name in names if (found := await runtime.image_id(name)) is not None}
    except ExecutionError:
        return None

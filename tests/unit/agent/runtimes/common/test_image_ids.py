"""Test of how an agent answers the leading master's queries for the ID of a container image.

The leader needs the ID to decide whether a cached task result is still valid. The image source is fake.
"""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from pistage.agent.runtimes.common.image_ids import ImageQueryResponder
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.background import running
from pistage.wire import AskImages, ImageIds


async def test_slow_lookup_does_not_delay_the_next_query() -> None:
    async def find_local(name: str) -> str:
        return f"{name}@old"

    async def look_up(name: str, auth: None, local: str, on_answer: Callable[[], None]) -> str:
        if name == "slow":
            await released.wait()
        return f"{name}@new"

    released, sent = asyncio.Event(), asyncio.Queue[ImageIds]()
    source: Any = SimpleNamespace(is_remote=False, untraced=(), find_local=find_local, look_up=look_up)
    resolver = TagResolver(source)
    runtime: Any = SimpleNamespace(name="oci", tag_resolver=lambda: resolver)
    answers = ImageQueryResponder(runtime)
    async with asyncio.TaskGroup() as resolver.background, running(answers.pump(sent.put)):
        for name in ("slow", "fast"):
            answers.take(AskImages(question=name, names=(name,)))
        first = await sent.get()
        released.set()
    assert first.ids == {"fast": "fast@new"}

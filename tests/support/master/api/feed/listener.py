"""A test client for the cluster's event stream."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from tests.support.master.fakes import Api


@dataclass(frozen=True, slots=True)
class Heard:
    """A received event. `index` is its id."""

    index: int
    kind: str
    data: dict[str, Any]


@dataclass(slots=True)
class Listener:
    """Reads events, and remembers them."""

    content: aiohttp.StreamReader
    heard: list[Heard] = field(default_factory=list)

    async def next(self) -> Heard:
        """Return the next event."""
        fields: dict[str, str] = {}
        async with asyncio.timeout(60):
            while True:
                line = (await self.content.readline()).decode()
                assert line, "the stream has ended"
                if line == "\n":
                    if "data" in fields:
                        break
                    fields.clear()
                name, _, value = line.rstrip("\n").partition(": ")
                fields[name] = value
        heard = Heard(int(fields["id"]), fields["event"], json.loads(fields["data"]))
        self.heard.append(heard)
        return heard

    async def until(self, is_wanted: Callable[[Heard], bool]) -> Heard:
        """Return the next event that `is_wanted` accepts."""
        while not is_wanted(heard := await self.next()):
            pass
        return heard


@asynccontextmanager
async def listening(
    api: Api, query: str = "", *, after: int | None = None, project: str = "default"
) -> AsyncIterator[Listener]:
    """Yield a listener once the master has responded."""
    headers = {"Accept": "text/event-stream"} | ({} if after is None else {"Last-Event-ID": str(after)})
    url = f"{api.url}/api/v1/events?project={project}{query}"
    async with api.session.get(url, headers=headers, timeout=aiohttp.ClientTimeout(total=None)) as response:
        assert response.status == 200, await response.text()
        yield Listener(response.content)

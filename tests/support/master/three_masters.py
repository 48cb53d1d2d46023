"""A cluster of three complete masters in this process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from pistage.background import running
from pistage.config.services import MasterConfig
from pistage.master.service import Master
from tests.support.master.fakes import TOKEN, Api
from tests.support.ports import free_ports


class Masters:
    """Three masters, each in its own task, so that one can be stopped while the others run."""

    def __init__(self, directory: Path, session: aiohttp.ClientSession, settings: dict[str, Any]) -> None:
        self._settings = settings
        self.urls = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
        self.up: dict[str, Master] = {}
        self._directory, self.session = directory, session
        self._stops = {url: asyncio.Event() for url in self.urls}
        self._ended = {url: asyncio.Event() for url in self.urls}
        self.all_up = asyncio.Barrier(len(self.urls) + 1)

    async def serve(self, url: str) -> None:
        settings = MasterConfig(
            data_dir=self._directory / url[-5:].strip(":"),
            listen=url.removeprefix("http://"),
            peers=tuple(self.urls),
            disk_free_min=0,
            heartbeat=0.5,
            **{"lease": 5.0, "election_timeout": 0.5} | self._settings,
        )
        async with Master(settings, token=TOKEN) as master:
            self.up[url] = master
            await self.all_up.wait()
            await self._stops[url].wait()
            del self.up[url]
        self._ended[url].set()

    async def stop(self, url: str) -> None:
        self._stops[url].set()
        await self._ended[url].wait()

    async def leader(self, *, other_than: str = "") -> Api:
        """Wait until all running masters agree on a leader, and return its client."""
        async with asyncio.timeout(60):
            while True:
                told = [await self._leader_known_at(url) for url in self.up]
                if told and None not in told and len(set(told)) == 1 and told[0] != other_than:
                    return Api(self.session, str(told[0]))
                await asyncio.sleep(0.05)

    async def _leader_known_at(self, url: str) -> str | None:
        _, cluster = await Api(self.session, url).call("GET", "/api/v1/cluster")
        return next((one["url"] for one in cluster["masters"] if one.get("role") == "leader"), None)


@asynccontextmanager
async def three_masters(directory: Path, **settings: Any) -> AsyncIterator[Masters]:
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {TOKEN}"}) as session:
        masters = Masters(directory, session, settings)
        async with running(*(masters.serve(url) for url in masters.urls)):
            async with asyncio.timeout(60):
                await masters.all_up.wait()
            yield masters

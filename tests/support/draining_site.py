"""An aiohttp site for fake servers that can stop while clients are still connecting."""

import asyncio

from aiohttp import web


class DrainingSite(web.TCPSite):
    """A `TCPSite` that sets up the connections it has accepted before it stops.

    asyncio creates the transport of a connection one loop iteration after `accept`. If the server closes in between,
    the socket leaks, and its `ResourceWarning` fails whichever test is running at the next garbage collection.
    """

    async def stop(self) -> None:
        if self._server is not None:
            for listener in self._server.sockets:
                asyncio.get_running_loop().remove_reader(listener.fileno())
            for _ in ("create the transports", "call connection_made"):
                await asyncio.sleep(0)
        await super().stop()

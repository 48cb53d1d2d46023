"""An HTTP client that logs in as a browser does."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from tests.support.master.fakes import Api

SESSION = "/api/v1/session"


@asynccontextmanager
async def a_browser(url: str, *, address: str = "127.0.0.1") -> AsyncIterator[Api]:
    """Yield a client that stores cookies and sends `url` as its Origin. `address` is its loopback source address."""
    jar = aiohttp.CookieJar(unsafe=True)  # accept cookies from IP addresses
    connector = aiohttp.TCPConnector(local_addr=(address, 0))
    async with aiohttp.ClientSession(connector=connector, cookie_jar=jar, headers={"Origin": url}) as session:
        yield Api(session, url)


async def log_in(browser: Api, **shown: str) -> dict[str, Any]:
    status, session = await browser.call("POST", SESSION, json=shown)
    assert status == 200, session
    return dict(session)

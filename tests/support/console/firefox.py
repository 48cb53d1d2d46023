"""Drives a real Firefox through WebDriver BiDi."""

import itertools
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.e2e.processes import until
from tests.support.ports import free_port
from tests.support.real_programs import serving
from tests.support.suite.needs import require


class FirefoxTab:
    """The only tab of a Firefox."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket, self._ids, self._context = socket, itertools.count(), ""

    async def begin(self) -> None:
        await self._call("session.new", capabilities={"alwaysMatch": {"acceptInsecureCerts": True}})
        self._context = (await self._call("browsingContext.create", type="tab"))["result"]["context"]

    async def open(self, url: str) -> None:
        await self._call("browsingContext.navigate", context=self._context, url=url, wait="interactive")

    async def until(self, expression: str) -> None:
        """Evaluate JavaScript until it is true. An exception or a navigation counts as false."""

        async def is_true() -> bool:
            target = {"context": self._context}
            said = await self._call(
                "script.evaluate", expression=f"!!({expression})", target=target, awaitPromise=False
            )
            return said.get("result", {}).get("result", {}).get("value") is True

        try:
            await until(is_true)
        except TimeoutError:
            shown = "location.href + ' ' + document.body.innerText"
            page = await self._call(
                "script.evaluate", expression=shown, target={"context": self._context}, awaitPromise=False
            )
            raise AssertionError(f"{expression} stays false on {page}") from None

    async def shows(self, text: str) -> None:
        await self.until(f"document.body.innerText.includes({json.dumps(text)})")

    async def click(self, text: str) -> None:
        """Wait for a link or button with this text, and click it."""
        found = (
            f"[...document.querySelectorAll('a, button')].find((one) => one.textContent.trim() === {json.dumps(text)})"
        )
        await self.until(f"setTimeout({found}.click.bind({found}))")

    async def fill(self, selector: str, value: str) -> None:
        await self.until(f"document.querySelector({json.dumps(selector)}).value = {json.dumps(value)}")

    async def _call(self, method: str, **params: Any) -> dict[str, Any]:
        await self._socket.send_json({"id": next(self._ids), "method": method, "params": params})
        return dict(await self._socket.receive_json(timeout=300))


@asynccontextmanager
async def a_firefox(directory: Path) -> AsyncIterator[FirefoxTab]:
    """Start Firefox with a new profile. Everything but loopback goes to a proxy that does not exist."""
    profile, port, nowhere = directory / "firefox", free_port(), free_port()
    profile.mkdir()
    settings: dict[str, object] = {"network.proxy.type": 1, "network.proxy.failover_direct": False}
    settings |= {"network.proxy.allow_bypass": False, "network.trr.mode": 5, "network.dns.disablePrefetch": True}
    settings |= {f"network.proxy.{kind}": "127.0.0.1" for kind in ("http", "ssl")}
    settings |= {f"network.proxy.{kind}_port": nowhere for kind in ("http", "ssl")}
    (profile / "user.js").write_text(
        "".join(f'user_pref("{key}", {json.dumps(to)});\n' for key, to in settings.items())
    )
    words = [require("firefox"), "--headless", "--profile", profile, f"--remote-debugging-port={port}"]
    buses = dict.fromkeys(("DBUS_SYSTEM_BUS_ADDRESS", "DBUS_SESSION_BUS_ADDRESS"), f"unix:path={profile}/no-bus")
    with serving(words, directory / "firefox.log", HOME=str(profile), MOZ_CRASHREPORTER_DISABLE="1", **buses):
        async with aiohttp.ClientSession() as http:

            async def connect() -> aiohttp.ClientWebSocketResponse:
                return await http.ws_connect(f"http://127.0.0.1:{port}/session")

            async with await until(connect) as socket:
                tab = FirefoxTab(socket)
                await tab.begin()
                yield tab

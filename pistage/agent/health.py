"""The agent's health endpoints: /livez, /readyz and /metrics.

They are unauthenticated, so they expose no details about tasks.
"""

from __future__ import annotations

import asyncio
import logging
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from aiohttp import web

from pistage.agent.service import AgentService
from pistage.config.addresses import split_address
from pistage.errors import Code, PistageError
from pistage.wire.metrics import METRICS_CONTENT_TYPE, Metric, metrics_text

log = logging.getLogger(__name__)

AGENT_METRICS: Final = {
    "pistage_agent_connected": Metric("1 while the agent is connected to the leader.", "0 for longer than the `lease`"),
    "pistage_agent_accepting": Metric("1 while the agent is connected and accepts tasks.", "0 for minutes"),
    "pistage_agent_attempts": Metric("Number of attempts on the agent."),
    "pistage_agent_data_free_bytes": Metric("Free space in the agent's `data_dir`.", "A value near `disk_free_min`"),
}
_CLOSING_S: Final = 1.0
_LOGIN_IN_URL: Final = re.compile(r"(?<=://)\S*@")  # the `user:password@` in `https://user:password@host`


class HealthPort:
    """HTTP server for the agent's liveness and readiness probes and its metrics.

    Set `agent` once the agent has joined the cluster. Until then it is reported as alive but not ready.
    """

    def __init__(self, data_dir: Path) -> None:
        self.agent: AgentService | None = None
        self._data_dir = data_dir

    @asynccontextmanager
    async def listening(self, address: str) -> AsyncIterator[None]:
        """Serve the endpoints at `address` inside the block.

        Raises PistageError `usage` if the address is malformed or cannot be bound.
        """
        host, port = split_address(address, key="health_listen")
        app = web.Application()
        app.router.add_get("/livez", self._livez)
        app.router.add_get("/readyz", self._readyz)
        app.router.add_get("/metrics", self._metrics)
        runner = web.AppRunner(app, shutdown_timeout=_CLOSING_S)
        await runner.setup()
        try:
            try:
                await web.TCPSite(runner, host, port).start()
            except (OSError, ValueError) as error:
                hint = "choose a free port, and an address of this machine"
                raise PistageError(Code.USAGE, f"health_listen: cannot use {address}: {error}", hint=hint) from None
            bound_host, bound_port, *_ = runner.addresses[0]
            log.info("health port listening host=%s port=%d", bound_host, bound_port)
            yield
        finally:
            await runner.cleanup()

    def _reason(self) -> str:
        """Return why the agent is not ready, or "" if it is ready."""
        if self.agent is None:
            return "the agent has not joined the cluster yet"
        if refusal := self.agent.refusal:
            # `refusal` says why the agent accepts no tasks. Anybody can read this endpoint, so two parts are removed:
            # logins in URLs, and the text after ": ", which is the output of a program such as a credential plugin.
            return _LOGIN_IN_URL.sub("", refusal).partition(": ")[0]
        return "" if self.agent.session.is_connected else "the agent is not connected to a master"

    async def _livez(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _readyz(self, request: web.Request) -> web.Response:
        if reason := self._reason():
            return web.Response(text=f"{reason}\n", status=503)
        return web.Response(text="ok\n")

    async def _metrics(self, request: web.Request) -> web.Response:
        is_ready = not self._reason()
        values = {
            "pistage_agent_connected": int(self.agent is not None and self.agent.session.is_connected),
            "pistage_agent_accepting": int(is_ready),
            "pistage_agent_attempts": self.agent.attempt_count if self.agent else 0,
        }
        with suppress(OSError):  # the directory may not exist yet
            values["pistage_agent_data_free_bytes"] = (await asyncio.to_thread(shutil.disk_usage, self._data_dir)).free
        return web.Response(text=metrics_text(AGENT_METRICS, values), headers={"Content-Type": METRICS_CONTENT_TYPE})

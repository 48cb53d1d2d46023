"""A fake container engine on a Unix socket. It describes itself, and accepts only its own range of API versions."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

PODMAN = [{"Name": "Podman Engine"}]


class VersionedEngine:
    """An engine without containers, whose answers a test can change at any time."""

    def __init__(self, socket: Path) -> None:
        self.address = f"unix://{socket}"
        self.oldest, self.newest = 12, 43  # minor numbers of API versions
        self.version: dict[str, Any] = {"Version": "24.0.0", "Os": "linux", "Arch": "riscv64"}
        self.info: dict[str, Any] = {"Name": "a-virtual-machine", "NCPU": 7, "MemTotal": 10 * 2**30}
        self.controllers: list[str] = []
        self.warnings: list[str] = []
        self.pull_lines: list[dict[str, Any]] = []
        self.is_watched, self._stopped = asyncio.Event(), asyncio.Event()

    def restart(self) -> None:
        """End the event streams, as a restart does."""
        self._stopped.set()
        self.is_watched, self._stopped = asyncio.Event(), asyncio.Event()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/version":
            versions = {"MinAPIVersion": f"1.{self.oldest}", "ApiVersion": f"1.{self.newest}"}
            return web.json_response(versions | self.version)
        minor, _, path = request.path.removeprefix("/v1.").partition("/")
        if not self.oldest <= int(minor) <= self.newest:
            return web.Response(text=f"version 1.{minor} is unsupported", status=400)
        if path == "events":
            await (stream := web.StreamResponse()).prepare(request)
            self.is_watched.set()
            await self._stopped.wait()
            return stream
        if path == "images/create":
            return web.Response(text="".join(f"{json.dumps(line)}\n" for line in self.pull_lines))
        answers = {
            "info": self.info,
            "libpod/info": {"host": {"cgroupControllers": self.controllers}},
            "containers/create": {"Id": "c1", "Warnings": self.warnings},
            "containers/json": [],
            "images/json": [],
            "networks": [],
            "volumes": {},
        }
        return web.json_response(answers[path]) if path in answers else web.Response(text="not found", status=404)


@asynccontextmanager
async def versioned_engine(socket: Path) -> AsyncIterator[VersionedEngine]:
    engine, app = VersionedEngine(socket), web.Application()
    app.router.add_route("*", "/{path:.*}", engine.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, socket).start()
    try:
        yield engine
    finally:
        engine.restart()
        await runner.cleanup()

"""An image tag that a test can move, in a registry that can hang or reject requests."""

import asyncio
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from aiohttp import web

from pistage import wire
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.oci.tools import find_tool
from tests.support.oci_images import FakeRegistry, Layer, entry


@cache
def _shell() -> Layer:
    links = (entry(f"bin/{name}", kind=tarfile.SYMTYPE, linkname="busybox") for name in ("sh", "cat", "sleep"))
    return Layer.of(entry("bin/busybox", Path(str(find_tool("busybox"))).read_bytes(), mode=0o755), *links, pack=bytes)


@dataclass
class MovingTag:
    """A movable image tag. The image's file /version contains the pushed version."""

    registry: FakeRegistry
    repository: str

    @property
    def name(self) -> str:
        return f"{self.registry.address}/{self.repository}:latest"

    @property
    def lookups(self) -> int:
        return sum(last == "latest" for _, last in self.registry.asked)

    def push(self, version: str) -> str:
        """Move the tag to a new image, and return its digest."""
        self.registry.push(
            self.repository,
            [_shell(), Layer.of(entry("version", version.encode()))],
            Env=["PATH=/bin"],
            Labels={"repository": self.repository},
        )
        return digest_of(self.registry.contents[self.repository, "latest"])

    def fail(self, status: int | None) -> None:
        """Respond to each lookup with this status, or never if it is None."""

        async def answer(request: web.BaseRequest) -> web.Response:
            while status is None and request.transport is not None and "latest" in self.registry.instead:  # noqa: ASYNC110 - no event marks a closed connection
                await asyncio.sleep(0.05)
            return web.Response(status=status or 504)

        self.registry.instead["latest"] = answer


@asynccontextmanager
async def a_moving_tag(engine: str = "", *, is_private: bool = False) -> AsyncIterator[MovingTag]:
    """Serve the tag. At the end, remove its images from `engine`, if one is given."""
    async with FakeRegistry.serving() as registry:
        tag = MovingTag(registry, f"{'private/' * is_private}{wire.new_id().lower()}")
        try:
            yield tag
        finally:
            registry.instead.clear()
            if engine:
                label = f"label=repository={tag.repository}"
                script = 'docker -H "$0" images -q --filter "$1" | sort -u | xargs -r docker -H "$0" rmi -f'
                quiet = asyncio.subprocess.DEVNULL
                await (await asyncio.create_subprocess_exec("sh", "-c", script, engine, label, stdout=quiet)).wait()

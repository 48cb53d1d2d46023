"""The engine without Pistage: its own calls, and its command."""

from __future__ import annotations

import asyncio
from pathlib import Path
from subprocess import PIPE

import aiodocker
import aiohttp

from benches.logs_cluster import IMAGE, engine_socket


class Bare:
    """The same engine calls without Pistage: create, start, wait, delete."""

    def __init__(self) -> None:
        self.connector = aiohttp.UnixConnector(engine_socket(), limit=0)
        self.docker = aiodocker.Docker(url="unix://localhost", connector=self.connector)

    async def close(self) -> None:
        await self.docker.close()
        await self.connector.close()

    async def one(self) -> None:
        config = {"Image": IMAGE, "Entrypoint": ["/bin/sh", "-ec", "true"], "WorkingDir": "/workspace"}
        container = await self.docker.containers.create(config)
        await container.start()
        ended = await container.wait()
        await container.delete()
        assert ended["StatusCode"] == 0, ended


async def docker(*words: str) -> None:
    """Run the command; SystemExit if it fails."""
    process = await asyncio.create_subprocess_exec("docker", *words, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit(f"docker {words[0]} failed: scripts/engine starts an engine and makes its images")


async def output_of(*words: str, env: dict[str, str] | None = None, cwd: Path | None = None) -> str:
    """Run a command and return its standard output. Exit if it fails."""
    process = await asyncio.create_subprocess_exec(*words, env=env, cwd=cwd, stdout=PIPE, stderr=PIPE)
    output, errors = (one.decode(errors="replace").strip() for one in await process.communicate())
    if process.returncode:
        raise SystemExit(f"{words[0]} exited with {process.returncode}:\n{output[-2000:]}\n{errors[-2000:]}")
    return output

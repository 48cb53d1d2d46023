"""A developer's clone of a cluster's repository, and an agent for its remote runs."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from pistage.agent.service import AgentService
from pistage.background import running
from pistage.config.services import AgentConfig
from tests.support import program
from tests.support.git.server import GitServer, WorkingTree
from tests.support.master.fakes import TOKEN, Api
from tests.support.paths import ROOT

#: Pushes start no run of this file, and a local run chooses it.
ON = "on: {pull_request: true}\nimage: busybox\nretry: 0\n"


class Clone(WorkingTree):
    """A working tree in which a user runs commands against a cluster. It has no container engine."""

    def __init__(self, directory: Path, origin: WorkingTree, url: str, environ: Mapping[str, str]) -> None:
        super().__init__(directory)
        self.git("pull", "-q", str(origin.directory), "main")
        self.git("remote", "add", "origin", url)
        home = {"HOME": str(directory.parent / "home"), "DOCKER_HOST": f"unix://{directory.parent}/no-engine"}
        self.environ = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), **home, **environ}

    def write(self, name: str, content: str | bytes) -> None:
        (self.directory / name).write_bytes(content.encode() if isinstance(content, str) else content)

    async def pistage(self, line: str, *, executable: Sequence[str] = program.PISTAGE) -> tuple[int, str, str]:
        """Run a command, and return its exit code, stdout and stderr."""
        code, out, err = await program.call(line.split(), self.environ, directory=self.directory, program=executable)
        return code, out.decode(), err.decode()

    @asynccontextmanager
    async def started(self, line: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start a command whose stdout includes its stderr, and kill it at the end if it still runs."""
        process = await asyncio.create_subprocess_exec(
            *program.PISTAGE,
            *line.split(),
            env=self.environ,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()


async def a_clone(api: Api, git: GitServer, directory: Path, files: Mapping[str, str | bytes]) -> Clone:
    """Add the repository `shop/prices` with these files, and clone it into `directory`."""
    origin = git.repository("shop/prices")
    origin.commit(files)
    url = f"{git.url}/shop/prices"
    status, added = await api.call("PUT", "/api/v1/repositories/shop%2Fprices", json={"url": url})
    assert status == 201, added
    return Clone(directory, origin, url, {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN})


@asynccontextmanager
async def an_agent_for_remote_runs(directory: Path, *masters: str) -> AsyncIterator[None]:
    settings = {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "allow_untrusted": True}
    config = AgentConfig.model_validate(settings | {"data_dir": directory, "masters": masters, "slots": 4})
    async with running(AgentService(config, token=TOKEN).run()):
        yield

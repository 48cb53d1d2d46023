"""A private Docker engine that a test may kill."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from pathlib import Path

from tests.support.e2e.fleets import the_engine
from tests.support.e2e.processes import until
from tests.support.paths import ROOT

ENGINE = ROOT / "scripts" / "engine"


class OwnEngine:
    """An engine in its own directory, started like `scripts/engine` does, optionally with more flags."""

    def __init__(self, directory: Path, *flags: str) -> None:
        self.directory, self.socket = directory, str(directory / "docker.sock")
        self._flags = flags
        self.is_live_restoring = "--live-restore" in flags
        self._argv: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self) -> None:
        """Start the engine for the first time, and load the images."""
        await self._script("start")
        await self._script("images", "busybox:latest")
        # Copy the running engine's flags, which reflect what this machine supports, such as a packet filter.
        argv = Path(f"/proc/{self._pid()}/cmdline").read_bytes().split(b"\0")
        self._argv = [*(os.fsdecode(part) for part in argv if part), *self._flags]
        await self._script("stop")
        await self.again()

    async def again(self) -> None:
        async with the_engine(self.socket) as engine:
            await until(lambda: self._keep_up() and engine.call("GET", "/version"))

    def _keep_up(self) -> bool:
        """Start the engine unless it is running. When several start at once, one may fail on a machine-wide lock."""
        if self._process is None or self._process.poll() is not None:
            for left in ("pid", "exec/containerd/containerd.pid"):
                (self.directory / left).unlink(missing_ok=True)
            self._launch()
        return True

    def _launch(self) -> None:
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(self._argv, stdout=log, stderr=log, start_new_session=True)

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    async def remove(self) -> None:
        self._end(signal.SIGTERM)
        await self._script("remove")

    def _end(self, number: signal.Signals) -> None:
        if (process := self._process) is not None:
            self._process = None
            process.send_signal(number)
            process.wait(120)

    def _pid(self) -> int:
        return int((self.directory / "pid").read_text())

    async def _script(self, verb: str, *words: str) -> None:
        process = await asyncio.create_subprocess_exec(
            ENGINE, verb, self.directory, *words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        assert await process.wait() == 0, f"scripts/engine {verb}"
